//! Sends maintenance notifications, which ask a client to move to another node, while the connection waits for requests.

use std::sync::atomic::Ordering;

use super::Connection;
use super::exchange::only_awaits_requests;
use redynamo_commands::core::session::{ClientMode, Notices};

/// Buffers a notification if one is due. Returns whether it has.
#[inline]
pub(super) fn encode_notice(connection: &mut Connection) -> bool {
    let is_due = connection.client.must_move.load(Ordering::SeqCst)
        && connection.session.notices != Notices::Off
        && !connection.was_moved
        && only_awaits_requests(connection)
        && connection.client.must_move.swap(false, Ordering::SeqCst);
    let notice = is_due.then(|| match connection.session.mode {
        ClientMode::Standalone => {
            connection.was_moved = true;
            connection.server.handover.notice(&connection.session)
        }
        ClientMode::Cluster => connection.server.slots.notice_for(&mut connection.session),
    });
    notice
        .flatten()
        .inspect(|it| connection.encode(it))
        .is_some()
}
