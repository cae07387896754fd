//! Writes Pub/Sub messages and `MONITOR` lines, while a connection waits for requests and after each batch of replies. Only
//! subscribers and monitors use this code.

use super::{Connection, End, FLUSH_BYTES};
use crate::clients::pubsub::Inbox;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::{Call, Spec};
use redynamo_resp::Arguments;
use redynamo_tls::Stream;

impl Connection {
    /// Shows a command to `MONITOR` clients, unless its argument count, the connection's state or ACL rules will prevent it from
    /// running.
    pub(super) fn show(&self, spec: Option<&'static Spec>, args: &Arguments) {
        let session = &self.session;
        // Do not report a monitoring client's own `RESET`. Redis reports a command after running it, when `RESET` has already
        // ended the monitoring.
        let leaves = |spec: &Spec| session.monitors && spec.has(Mark::Resets);
        let runs =
            |spec: &&Spec| spec.allows(args.len()) && session.admits(spec).is_ok() && !leaves(spec);
        if self.server.pubsub.is_monitored()
            && let Some(spec) = spec.filter(runs)
            && session.may(&Call { spec, args }, session.db).is_ok()
        {
            self.server.show(session, session.db, spec, args);
        }
    }

    /// Waits for requests, and writes pushed messages meanwhile. The idle timeout does not apply.
    pub(super) async fn read_or_push(&mut self, stream: &mut Stream) -> Result<(), End> {
        let Some(inbox) = self.server.pubsub.inbox(self.session.id) else {
            return self.read(stream).await;
        };
        loop {
            self.write_pushes(stream, &inbox).await?;
            tokio::select! {
                biased;
                read = self.read(stream) => {
                    read?;
                    // Send queued Pub/Sub messages before serving the new request. As in Redis, the reply to a `PING` must follow
                    // the messages published before it.
                    return self.write_pushes(stream, &inbox).await;
                }
                () = inbox.rung() => {}
            }
        }
    }

    /// Writes all messages that are queued for the client.
    pub(super) async fn write_pushes(
        &mut self,
        stream: &mut Stream,
        inbox: &Inbox,
    ) -> Result<(), End> {
        loop {
            let messages = inbox.take(&self.session, FLUSH_BYTES);
            if messages.is_empty() {
                return Ok(());
            }
            messages.iter().for_each(|message| self.encode(message));
            self.write(stream).await?;
            // Send all output before calling `written`, because messages must count against the Pub/Sub output limit until they
            // reach the socket.
            self.send_all(stream).await?;
            inbox.written();
        }
    }
}
