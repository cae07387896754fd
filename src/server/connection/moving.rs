//! Waiting for requests, and telling the client in between that it is to go on elsewhere, if it asked for such notices.

use std::sync::atomic::Ordering;

use super::{Connection, End};
use crate::commands::core::session::{ClientMode, Notices};
use crate::resp::{Reply, encode};
use crate::server::handover::grace_period;
use crate::tls::Stream;

impl Connection {
    /// Whether the client asked for notices, and has not been sent away by one.
    pub(super) fn may_be_moved(&self) -> bool {
        self.session.notices != Notices::Off && !self.told
    }

    pub(super) async fn read_or_move(&mut self, stream: &mut Stream) -> Result<(), End> {
        while self.may_be_moved() {
            let client = self.client.clone();
            tokio::select! {
                biased;
                () = client.moving.notified() => {}
                read = self.read(stream) => return read,
            }
            match self.session.mode {
                ClientMode::Standalone => self.say_where_to_go(stream).await?,
                ClientMode::Cluster => self.say_where_slots_went(stream).await?,
            }
        }
        self.read(stream).await
    }

    async fn say_where_slots_went(&mut self, stream: &mut Stream) -> Result<(), End> {
        let Some(notice) = self.server.tell_of_slots(&mut self.session) else {
            return Ok(());
        };
        encode(&notice, self.session.protocol, &mut self.output);
        self.write(stream).await
    }

    /// `MOVING`, the number of the notice, seconds that are left, and where to go.
    async fn say_where_to_go(&mut self, stream: &mut Stream) -> Result<(), End> {
        self.told = true;
        let Some(address) = self.server.successor(&self.session) else {
            return Ok(());
        };
        let address = match self.session.notices {
            Notices::Address => Reply::Bulk(address.into()),
            Notices::Bare | Notices::Off => Reply::Nil,
        };
        let seconds = Reply::Int(grace_period(&self.server.settings.config()).as_secs() as i64);
        let number = Reply::Int(self.server.last_notice.load(Ordering::Relaxed) as i64);
        let notice = Reply::Push(vec![Reply::bulk_static("MOVING"), number, seconds, address]);
        encode(&notice, self.session.protocol, &mut self.output);
        self.write(stream).await
    }
}
