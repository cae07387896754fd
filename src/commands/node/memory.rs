//! `MEMORY`: the stored size of keys, and the node's memory usage.

use bytes::{Bytes, BytesMut};

use super::info::ratio;
use crate::core::call::{Call, int_reply};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::core::facts::{FactTopic, MemoryFacts};
use crate::core::host::Host;
use crate::core::session::Session;
use crate::core::spec::{Group, Handler, Keys, Spec};
use crate::help;
use redynamo_causality::Cell;
use redynamo_model::key_reader::PAGE_ROWS;
use redynamo_model::{KeyReader, ReadText, RowKey, View};
use redynamo_resp::Reply;

pub static TABLE: &[Spec] = &[
    sub("DOCTOR", "", Handler::Node(doctor))
        .doc("Returns a readable memory report.", "4.0.0", "O(1)")
        .tips(EACH_SHARD),
    help::spec("MEMORY", Group::Server, "4.0.0"),
    sub("MALLOC-STATS", "", Handler::Node(malloc_stats))
        .doc("Returns the allocator's statistics.", "4.0.0", DEPENDS)
        .tips(EACH_SHARD),
    sub("PURGE", "", Handler::Node(purge))
        .doc(
            "Asks the allocator to release unused memory.",
            "4.0.0",
            DEPENDS,
        )
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"]),
    sub("STATS", "", Handler::Node(stats))
        .doc("Describes the node's memory.", "4.0.0", "O(1)")
        .tips(EACH_SHARD),
    sub("USAGE", "key [SAMPLES count]", Handler::Read(usage))
        .no_touch()
        .keys(Keys::at(2))
        .access(&[&["RO"]])
        .doc(
            "Returns the stored size of a key and its value in bytes.",
            "4.0.0",
            "O(N) where N is the number of samples.",
        ),
];

const EACH_SHARD: &[&str] = &[
    "nondeterministic_output",
    "request_policy:all_shards",
    "response_policy:special",
];
const DEPENDS: &str = "Depends on how much memory is allocated, could be slow";

const fn sub(name: &'static str, syntax: &'static str, run: Handler) -> Spec {
    Spec::new(name, syntax, Group::Server, run).of("MEMORY")
}

/// Returns the stored size of a key's rows, including all siblings.
fn usage(call: &Call, view: &mut View) -> Answer {
    let mut options = call.cursor(3);
    while !options.rest().is_empty() {
        if !options.take("SAMPLES") || options.rest().is_empty() || options.expect_int()? < 0 {
            return Err(SYNTAX.into());
        }
    }
    let key = call.arg(2);
    if !view.exists(key)? {
        return Ok(Reply::Nil);
    }
    Ok(int_reply(stored_bytes(key, view)?))
}

/// Returns the stored size of a key in bytes. A large collection's size is estimated from its first rows.
pub(super) fn stored_bytes(key: &Bytes, view: &mut View) -> Result<usize, CommandError> {
    let head = view.head_row_key(key);
    let mut bytes = row_bytes(&head, &*view.cell(key)?);
    for held in view.contents(key)?.parts {
        let tag = held.kind.tag();
        let from = RowKey::element(&head, tag, b"");
        let to = RowKey::tag_upper_bound(&head, tag);
        let (rows, _) = view.source().range(&from, &to, PAGE_ROWS)?;
        let sampled: usize = rows.iter().map(|(row, cell)| row_bytes(row, cell)).sum();
        bytes =
            bytes.saturating_add(sampled.saturating_mul(held.count as usize) / rows.len().max(1));
    }
    Ok(bytes)
}

fn row_bytes(row: &[u8], cell: &Cell) -> usize {
    let mut stored = BytesMut::new();
    cell.put(&mut stored);
    let paged = cell.value_data().filter(|text| text.as_large().is_some());
    row.len() + stored.len() + paged.map(|text| text.len()).sum::<usize>()
}

fn purge(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    host.purge_memory();
    Ok(Reply::ok())
}

fn malloc_stats(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    Ok(host.allocator_report().map_or(
        Reply::bulk_static("Stats not supported for the current allocator"),
        Reply::text,
    ))
}

fn doctor(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    let memory = host.facts(&[FactTopic::Memory]).memory;
    let verdict = if memory.rss > memory.limit.saturating_mul(2) {
        "Resident memory is more than twice that limit: check CLIENT LIST, or try MEMORY PURGE."
    } else {
        "No memory problems were found."
    };
    Ok(Reply::text(format!(
        "Rows are kept on disk; memory holds a cache of them, limited to {} bytes. {verdict}\n",
        memory.limit
    )))
}

fn stats(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    let facts = host.facts(&[FactTopic::Memory, FactTopic::Keyspace]);
    let counts = facts.keyspace.iter().map(|db| db.keys);
    let keys = counts.fold(0, u64::saturating_add);
    Ok(Reply::map(memory_stats(&facts.memory, keys)))
}

/// Builds the `MEMORY STATS` fields. Those that apply only to Redis are 0.
fn memory_stats(memory: &MemoryFacts, keys: u64) -> Vec<(&'static str, Reply)> {
    let overhead = memory.used.saturating_sub(memory.dataset);
    let beyond_start = memory.used.saturating_sub(memory.startup);
    let per_key = beyond_start.checked_div(keys).unwrap_or(0);
    let percent = |part, whole| Reply::Double(ratio(part, whole) * 100.0);
    let mut fields = vec![
        ("peak.allocated", int_reply(memory.peak)),
        ("total.allocated", int_reply(memory.used)),
        ("startup.allocated", int_reply(memory.startup)),
        ("replication.backlog", Reply::Int(0)),
        ("clients.slaves", Reply::Int(0)),
        ("clients.normal", int_reply(memory.clients)),
        ("cluster.links", Reply::Int(0)),
        ("aof.buffer", Reply::Int(0)),
        ("lua.caches", Reply::Int(0)),
        ("functions.caches", Reply::Int(0)),
        ("overhead.total", int_reply(overhead)),
        ("keys.count", int_reply(keys)),
        ("keys.bytes-per-key", int_reply(per_key)),
        ("dataset.bytes", int_reply(memory.dataset)),
        ("dataset.percentage", percent(memory.dataset, beyond_start)),
        ("peak.percentage", percent(memory.used, memory.peak)),
        ("allocator.allocated", int_reply(memory.used)),
        ("allocator.active", int_reply(memory.active)),
        ("allocator.resident", int_reply(memory.resident)),
    ];
    let mut compare = |ratio_name, bytes_name, more: u64, less: u64| {
        let difference = more.cast_signed().saturating_sub(less.cast_signed());
        fields.push((ratio_name, Reply::Double(ratio(more, less))));
        fields.push((bytes_name, Reply::Int(difference)));
    };
    let (used, active, resident, rss) = (memory.used, memory.active, memory.resident, memory.rss);
    compare(
        "allocator-fragmentation.ratio",
        "allocator-fragmentation.bytes",
        active,
        used,
    );
    compare(
        "allocator-rss.ratio",
        "allocator-rss.bytes",
        resident,
        active,
    );
    compare("rss-overhead.ratio", "rss-overhead.bytes", rss, resident);
    compare("fragmentation", "fragmentation.bytes", rss, used);
    fields
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::resolve;
    use crate::testing::{Bench, args};
    use redynamo_base::id::{ActorId, ClusterId, Db};
    use redynamo_causality::context::{ContextKey, ContextSigner};
    use redynamo_causality::hlc::Stamp;
    use redynamo_causality::{Cell, Clock, Dot, Moment, Payload, Value, Version};
    use redynamo_model::key_reader::RowPage;
    use redynamo_model::{Fault, RowSource};

    /// A row source that holds only the key `k`.
    struct OneKey(Arc<Cell>);

    impl RowSource for OneKey {
        fn read_row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
            let there = RowKey::decode(row.clone()).is_ok_and(|row| row.key == "k");
            Ok(if there {
                self.0.clone()
            } else {
                Arc::default()
            })
        }

        fn range(&mut self, _: &Bytes, _: &Bytes, _: usize) -> Result<RowPage, Fault> {
            Ok((Vec::new(), None))
        }

        fn region_clock(&self, _: &[u8]) -> Clock {
            Clock::new()
        }
    }

    fn usage_of(command: &str, value: &str) -> Answer {
        let payload = Payload::Value(Value::without_expiry(Bytes::copy_from_slice(
            value.as_bytes(),
        )));
        let version = Version {
            dot: Dot::new(ActorId(1), 1),
            stamp: Stamp::first_in_ms(5),
            payload,
        };
        let mut row_source = OneKey(Arc::new(Cell::from_versions([version])));
        let sealer = ContextSigner {
            cluster: ClusterId(1),
            key: ContextKey::derive(b"secret"),
        };
        let args = args(command);
        let spec = resolve(&args)?;
        let Handler::Read(run) = spec.run else {
            panic!("a read")
        };
        run(
            &Call { spec, args: &args },
            &mut View::new(
                &mut row_source,
                &sealer,
                Db(0),
                Moment {
                    now: 9,
                    stamp: Stamp::first_in_ms(9),
                },
            ),
        )
    }

    #[test]
    fn memory_usage_grows_by_one_per_stored_byte() {
        let Ok(Reply::Int(small)) = usage_of("MEMORY USAGE k", "x") else {
            panic!("a size")
        };
        let Ok(Reply::Int(large)) = usage_of("MEMORY USAGE k SAMPLES 5", &"x".repeat(101)) else {
            panic!("a size")
        };
        assert_eq!(large - small, 100);
        assert!((10..100).contains(&small));
    }

    #[test]
    fn memory_usage_returns_nil_for_a_missing_key_and_validates_options() {
        assert_eq!(usage_of("MEMORY USAGE other", "x"), Ok(Reply::Nil));
        for command in [
            "MEMORY USAGE k foo",
            "MEMORY USAGE k SAMPLES",
            "MEMORY USAGE k SAMPLES -1",
        ] {
            assert_eq!(usage_of(command, "x"), Err(SYNTAX.into()), "{command}");
        }
        let Err(CommandError::Refused(text)) = usage_of("MEMORY USAGE k SAMPLES x", "x") else {
            panic!("refused")
        };
        assert_eq!(text, "ERR value is not an integer or out of range");
    }

    #[test]
    fn memory_stats_uses_redis_field_names_in_resp2_and_resp3() {
        let mut bench = Bench::new();
        bench.host.facts.memory = MemoryFacts {
            used: 200,
            peak: 400,
            ..MemoryFacts::default()
        };
        assert!(
            bench
                .run("MEMORY STATS")
                .starts_with("*54\r\n$14\r\npeak.allocated\r\n:400\r\n")
        );
        bench.run("HELLO 3");
        assert!(
            bench
                .run("MEMORY STATS")
                .contains("$15\r\npeak.percentage\r\n,50\r\n")
        );
        bench.check("MEMORY PURGE", "+OK\r\n");
        bench.check(
            "MEMORY MALLOC-STATS",
            "$45\r\nStats not supported for the current allocator\r\n",
        );
        assert!(bench.run("MEMORY DOCTOR").starts_with('='));
    }
}
