//! Sends maintenance notifications, which ask a client to move to another node, while the connection waits for requests.

use super::{Connection, End};
use redynamo_commands::core::session::{ClientMode, Notices};
use redynamo_tls::Stream;

impl Connection {
    /// Returns whether the client has enabled maintenance notifications and has not received `MOVING` yet.
    pub(super) fn may_be_moved(&self) -> bool {
        self.session.notices != Notices::Off && !self.was_moved
    }

    pub(super) async fn read_or_move(&mut self, stream: &mut Stream) -> Result<(), End> {
        while self.may_be_moved() {
            let client = self.client.clone();
            tokio::select! {
                biased;
                () = client.moving.notified() => {}
                read = self.read(stream) => return read,
            }
            let notice = match self.session.mode {
                ClientMode::Standalone => {
                    self.was_moved = true;
                    self.server.handover.notice(&self.session)
                }
                ClientMode::Cluster => self.server.slots.notice_for(&mut self.session),
            };
            if let Some(notice) = notice {
                self.encode(&notice);
                self.write(stream).await?;
            }
        }
        self.read(stream).await
    }
}
