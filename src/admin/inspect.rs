//! Gathers from all nodes what each knows only of itself: its history, slow log, hot keys, usage and siblings.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::operate::{self, hot_keys, name_of, slow_with_steps};
use crate::scrape::metrics;
use crate::survey::overview;
use crate::usage;
use redynamo_base::history::{self, HISTORY, HistoryEvent, HistoryKind};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::kind::Kind;
use redynamo_base::timeouts::server::{SIBLINGS_CALL_SLICE, SIBLINGS_PAGE_TIMEOUT};
use redynamo_cluster::QUOTAS;
use redynamo_commands::core::operator::Inspection;
use redynamo_commands::{Call, Session};
use redynamo_peer::env::blocking;
use redynamo_peer::{InspectRequest, Request, Response, ServerRequest};
use redynamo_replica::{SIBLINGS_PER_PAGE, SiblingPlace};
use redynamo_replication::{CommandResult, StartedCommand};
use redynamo_resp::parts::{field, int, items, text};
use redynamo_resp::{Arguments, Reply};
use redynamo_server::Server;

const SLOW_ENTRIES_PER_NODE: usize = 20;
const WRITER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The node of this name has not answered.
#[derive(Debug, thiserror::Error)]
#[error("{0} cannot be reached")]
struct Unreachable(String);

pub(crate) fn start_inspection(
    server: &Arc<Server>,
    session: &Session,
    asked: Inspection,
) -> StartedCommand {
    // These commands are newer than many ACL rules, and must not show what those rules hide.
    let needed: &[&[&'static str]] = match asked {
        Inspection::Overview => &[&["DYNAMO.STATUS"]],
        Inspection::Activity => &[&["DYNAMO.SLOW"], &["DYNAMO.HOT"]],
        Inspection::Siblings { .. } | Inspection::Largest { .. } => &[&["SCAN", "0"]],
        _ => &[],
    };
    for words in needed {
        let args = Vec::from_iter(words.iter().copied().map(Bytes::from));
        if !may_run(server, session, &args) {
            let name = words.first().copied().unwrap_or_default().to_lowercase();
            let refusal = format!("NOPERM this command also needs the right to run '{name}'");
            return StartedCommand::Done(Reply::error(refusal).into());
        }
    }
    let (server, session) = (server.clone(), session.clone());
    StartedCommand::Later(Box::pin(async move {
        match asked {
            Inspection::Overview => overview::build(&server).await.into(),
            Inspection::Events(count) => events(&server, &session, count).await.into(),
            Inspection::Activity => activity(&server).await.into(),
            Inspection::Report => report(server).await.into(),
            Inspection::Siblings {
                cursor,
                in_collections,
            } => siblings(&server, &session, cursor, in_collections).await,
            Inspection::Usage => {
                let (answers, missing) = ask_all(&server, InspectRequest::Usage).await;
                usage::total_usage(&server, &answers, missing).into()
            }
            Inspection::Largest {
                prefix,
                count,
                samples,
            } => {
                let db = session.db;
                let request = InspectRequest::Largest {
                    db,
                    prefix,
                    samples,
                };
                let (answers, missing) = ask_all(&server, request).await;
                usage::total_largest(&answers, count, missing).into()
            }
        }
    }))
}

fn may_run(server: &Server, session: &Session, args: &[Bytes]) -> bool {
    let mut args: Arguments = args.iter().cloned().collect();
    let spec = server.lookup(&mut args);
    spec.is_ok_and(|spec| session.may(&Call { spec, args: &args }, session.db).is_ok())
}

/// Answers the request of a peer, or of this node itself.
pub(crate) async fn answer(server: &Server, request: InspectRequest) -> Reply {
    match request {
        InspectRequest::Events { count } => Reply::array(
            HISTORY
                .latest(count)
                .into_iter()
                .map(|it| Reply::map(event_fields(it))),
        ),
        InspectRequest::Activity => Reply::map([
            (
                "slow",
                slow_with_steps(server.slow_log(), SLOW_ENTRIES_PER_NODE),
            ),
            ("hot", hot_keys(server.hot_keys())),
        ]),
        InspectRequest::Siblings {
            region,
            from,
            in_collections,
        } => local_siblings(server, region, from, in_collections).await,
        InspectRequest::Usage => usage::local_usage(server),
        InspectRequest::Largest {
            db,
            prefix,
            samples,
        } => usage::local_largest(server, db, prefix, samples).await,
        InspectRequest::Writers { names } => {
            for (actor, name) in names {
                HISTORY.record_writer(actor, String::from_utf8_lossy(&name).into_owned());
            }
            Reply::ok()
        }
    }
}

async fn ask(server: &Server, id: NodeId, request: InspectRequest) -> Result<Reply, Unreachable> {
    let node = server.node();
    let (name, is_live) = {
        let view = node.executor.view().load();
        let is_new = matches!(
            request,
            InspectRequest::Usage | InspectRequest::Largest { .. }
        );
        (
            name_of(&view, id),
            view.is_live(id) && (!is_new || view.supports(id, QUOTAS)),
        )
    };
    let limit = match request {
        _ if id == node.me => return Ok(answer(server, request).await),
        _ if !is_live => return Err(Unreachable(name)),
        InspectRequest::Siblings { .. } | InspectRequest::Largest { .. } => SIBLINGS_PAGE_TIMEOUT,
        _ => node.options().peer_timeout,
    };
    let call = node
        .executor
        .env()
        .call(id, &Request::Server(ServerRequest::Inspect { request }));
    drop(node);
    match timeout(limit, call).await {
        Ok(Ok(Response::Reply { reply, .. })) => Ok(reply),
        _ => Err(Unreachable(name)),
    }
}

/// Returns the answers by the name of their node, and an array that says which nodes gave none.
async fn ask_all(server: &Server, request: InspectRequest) -> (Vec<(String, Reply)>, Reply) {
    let members = server.node().membership();
    let members = BTreeMap::from_iter(members.current_members().map(|it| (it.name.clone(), it.id)));
    let asked = Vec::from_iter(members.values().map(|id| ask(server, *id, request.clone())));
    let (mut answers, mut missing) = (Vec::new(), Vec::new());
    for (answer, name) in join_all(asked).await.into_iter().zip(members.into_keys()) {
        match answer {
            Ok(reply) => answers.push((name, reply)),
            Err(why) => missing.push(Reply::bulk(why.to_string())),
        }
    }
    (answers, Reply::Array(missing))
}

fn event_fields(event: HistoryEvent) -> [(&'static str, Reply); 3] {
    [
        ("at-ms", operate::int(event.at_ms)),
        ("kind", Reply::bulk(event.kind)),
        ("text", Reply::bulk(event.text)),
    ]
}

async fn events(server: &Server, session: &Session, count: usize) -> Reply {
    let (answers, missing) = ask_all(server, InspectRequest::Events { count }).await;
    let mut reports = Vec::new();
    for (node, events) in answers {
        for event in items(&events) {
            let event = HistoryEvent {
                at_ms: int(field(event, "at-ms")).unwrap_or(0).unsigned_abs(),
                kind: text(field(event, "kind")),
                text: text(field(event, "text")),
            };
            reports.push((event, node.clone()));
        }
    }
    let guarded: [(_, &[&'static str]); 2] = [
        (HistoryKind::Setting, &["CONFIG", "GET", "*"]),
        (HistoryKind::User, &["ACL", "USERS"]),
    ];
    for (kind, words) in guarded {
        let args = Vec::from_iter(words.iter().copied().map(Bytes::from));
        if !may_run(server, session, &args) {
            reports.retain(|(event, _)| event.kind != kind.name());
        }
    }
    let mut merged = history::merge(reports);
    let latest = merged.split_off(merged.len().saturating_sub(count));
    let events = latest.into_iter().map(|(event, mut nodes)| {
        nodes.sort();
        let nodes = ("nodes", Reply::array(nodes.into_iter().map(Reply::bulk)));
        Reply::map(event_fields(event).into_iter().chain([nodes]))
    });
    Reply::map([("events", Reply::array(events)), ("missing", missing)])
}

async fn activity(server: &Server) -> Reply {
    let (answers, missing) = ask_all(server, InspectRequest::Activity).await;
    let nodes = answers
        .into_iter()
        .map(|(name, reply)| (Reply::bulk(name), reply));
    Reply::map([("nodes", Reply::Map(nodes.collect())), ("missing", missing)])
}

async fn report(server: Arc<Server>) -> Reply {
    let env = server.node().executor.env().clone();
    let metrics = blocking(&*env, move || metrics(&server))
        .await
        .unwrap_or_default();
    Reply::map([
        ("log", Reply::bulk(HISTORY.log_text())),
        ("metrics", Reply::bulk(metrics)),
    ])
}

/// `DYNAMO.SIBLINGS`. The cursor is a token, and each partition is read at its coordinator.
async fn siblings(
    server: &Server,
    session: &Session,
    cursor: u64,
    in_collections: bool,
) -> CommandResult {
    let (began, partitions) = (Instant::now(), server.node().replica().partitions());
    let (mut next, mut found) = (Some(cursor), Vec::new());
    for partition in partitions.iter() {
        let (region, end) = (
            Region {
                db: session.db,
                partition,
            },
            partitions.token_after(partition),
        );
        while let Some(from) = next.filter(|from| end.is_none_or(|end| *from < end)) {
            if from != cursor
                && (found.len() >= SIBLINGS_PER_PAGE || began.elapsed() > SIBLINGS_CALL_SLICE)
            {
                break;
            }
            let Some(node) = server.node().executor.view().load().coordinator(partition) else {
                return CommandResult::too_few_replicas("no replica of a partition is reachable");
            };
            let page = match ask(
                server,
                node,
                InspectRequest::Siblings {
                    region,
                    from,
                    in_collections,
                },
            )
            .await
            {
                Ok(error @ Reply::Error(_)) => return error.into(),
                Ok(page) => page,
                Err(why) => return CommandResult::too_few_replicas(why),
            };
            let is_readable = |place: &&Reply| matches!(items(place), [Reply::Bulk(key), ..] if may_run(server, session, &["DYNAMO.GET".into(), key.clone()]));
            found.extend(
                items(field(&page, "places"))
                    .iter()
                    .filter(is_readable)
                    .cloned(),
            );
            next = int(field(&page, "next")).map(i64::cast_unsigned).or(end);
        }
    }
    Reply::array([
        Reply::bulk(next.unwrap_or(0).to_string()),
        Reply::Array(found),
    ])
    .into()
}

async fn local_siblings(server: &Server, region: Region, from: u64, in_collections: bool) -> Reply {
    let node = server.node();
    let (replica, env) = (node.replica().clone(), node.executor.env());
    if !replica.is_valid_region(region) {
        return Reply::error("ERR DB index is out of range");
    }
    let now = env.now_ms();
    let find = move || {
        replica
            .reader()
            .find_siblings(region, from, in_collections, now)
    };
    let (places, next) = match blocking(&**env, find).await {
        Some(Ok(page)) => page,
        Some(Err(fault)) => return CommandResult::too_few_replicas(fault).reply,
        None => return CommandResult::too_few_replicas("the node is stopping").reply,
    };
    let arguments = |SiblingPlace { key, element }| {
        let word = |kind| {
            if kind == Kind::Hash {
                "FIELD"
            } else {
                "MEMBER"
            }
        };
        let element = element
            .into_iter()
            .flat_map(|(kind, name)| [word(kind).into(), name]);
        Reply::array([key].into_iter().chain(element).map(Reply::Bulk))
    };
    Reply::map([
        ("places", Reply::array(places.into_iter().map(arguments))),
        (
            "next",
            next.map_or(Reply::Nil, |it| Reply::Int(it.cast_signed())),
        ),
    ])
}

/// Tells each run of each peer which actor ids stand for which nodes, and again whenever this node takes a new one.
pub async fn announce_writers(server: Arc<Server>) {
    let mut told = BTreeMap::new();
    loop {
        let mut due = Vec::new();
        {
            let node = server.node();
            let (actor, view) = (node.replica().actor().0, node.executor.view().load());
            HISTORY.record_writer(actor, name_of(&view, view.me));
            for (id, it) in view.nodes.iter().filter(|(_, it)| it.live) {
                let news = (it.member.incarnation, actor);
                due.extend((told.get(id) != Some(&news)).then_some((*id, news)));
            }
        }
        for (id, news) in due {
            let names = HISTORY
                .writers()
                .into_iter()
                .map(|(actor, name)| (actor, name.into()))
                .collect();
            if ask(&server, id, InspectRequest::Writers { names })
                .await
                .is_ok()
            {
                told.insert(id, news);
            }
        }
        sleep(WRITER_CHECK_INTERVAL).await;
    }
}
