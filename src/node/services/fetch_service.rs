//! Handles [`FetchRequest`]: returns chunks of long replies, loans, exports and backups.

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::FutureExt;

use super::respond_after_blocking_work;
use crate::Node;
use crate::backup::{read_catalog, read_frame};
use redynamo_base::id::NodeId;
use redynamo_base::wire::Wire;
use redynamo_commands::dynamo::operate::names_backup;
use redynamo_executor::export;
use redynamo_peer::response::{failure_response, refuse, respond_now};
use redynamo_peer::{FetchRequest, PeerRefusal, PendingResponse, Response};
use redynamo_resp::Reply;
use redynamo_storage::backup::catalog::BackupCut;

pub(super) fn answer_fetch_request(
    node: &Arc<Node>,
    from: NodeId,
    request: FetchRequest,
) -> PendingResponse {
    match request {
        FetchRequest::Part(number) => {
            let executor = node.executor.clone();
            async move { executor.long_replies().read_next_chunk(from, number).await }.boxed()
        }
        FetchRequest::Read(number, range) => {
            let transfers = node.executor.transfers().clone();
            async move { transfers.serve_chunk(number, range).await }.boxed()
        }
        FetchRequest::Enough(number) => {
            node.executor.long_replies().remove_reply(number);
            node.executor.transfers().free_transfer_data(number);
            respond_now(Response::Done)
        }
        FetchRequest::Feed { number, step } => {
            let executor = node.executor.clone();
            async move {
                let reply = export::handle_feed_request(&executor, number, step).await;
                reply.map_or_else(failure_response, Response::from)
            }
            .boxed()
        }
        FetchRequest::WriteBackup { name, .. } | FetchRequest::MomentKept { name, .. }
            if !names_backup(name.as_bytes()) =>
        {
            refuse(PeerRefusal::BadBackupName)
        }
        FetchRequest::WriteBackup {
            name,
            number,
            nodes,
            holders,
        } => {
            let cut = BackupCut { number, holders };
            let begun = node.backups.queue_cluster_snapshot_write(&name, cut, nodes);
            respond_now(begun.map_or_else(failure_response, |()| Response::Done))
        }
        FetchRequest::NextMoment => {
            let archiver = node.backups.archiver();
            async move {
                let cut = archiver.next_moment().await;
                Response::from(cut.map_or(Reply::Nil, |it| Reply::Bulk(it.to_bytes())))
            }
            .boxed()
        }
        FetchRequest::MomentKept {
            name,
            number,
            moment_ms,
        } => {
            node.backups
                .archiver()
                .note_moment_kept(&name, number, moment_ms);
            respond_now(Response::Done)
        }
        FetchRequest::IsWritingBackup(name) => respond_now(Response::Number(
            node.backups.is_writing_local_backup(&name).into(),
        )),
        FetchRequest::Backup {
            name,
            number,
            place,
        } => respond_from_backup(node, name, move |root, name| {
            read_frame(&root.join(name), number, place).map(Response::Backup)
        }),
        FetchRequest::BackupCatalog(name) => respond_from_backup(node, name, |root, name| {
            read_catalog(root, name).map(|entry| Response::BackupCatalog(Box::new(entry)))
        }),
    }
}

/// Responds with the result of `read`, which receives the backup directory and the validated backup name.
fn respond_from_backup(
    node: &Arc<Node>,
    name: String,
    read: impl FnOnce(&Path, &str) -> io::Result<Response> + Send + 'static,
) -> PendingResponse {
    if !names_backup(name.as_bytes()) {
        return refuse(PeerRefusal::BadBackupName);
    }
    let root = node.options.backups.clone();
    respond_after_blocking_work(node, move || read(&root, &name))
}
