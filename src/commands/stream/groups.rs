//! `XGROUP`: manages a stream's consumer groups and their consumers.

use super::group::{Consumer, ConsumerGroup};
use super::id::Id;
use super::log::Log;
use super::no_such_group;
use super::opened::Opened;
use crate::core::call::{Call, int, int_reply};
use crate::core::errors::{Answer, CommandError, misused};
use redynamo_model::Draft;
use redynamo_resp::Reply;

const NO_STREAM: &str = "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the \
                         MKSTREAM option to create an empty stream automatically.";

/// The options of `XGROUP CREATE` and `XGROUP SETID`.
#[derive(Debug, Default)]
struct Options {
    make: bool,
    read: Option<u64>,
}

impl Options {
    fn parse(call: &Call) -> Result<Options, CommandError> {
        let mut options = Options::default();
        let mut rest = call.cursor(5);
        while !rest.rest().is_empty() {
            if call.spec.name == "CREATE" && rest.take("MKSTREAM") {
                options.make = true;
            } else if rest.rest().len() > 1 && rest.take("ENTRIESREAD") {
                let read = int(rest.expect()?)?;
                if read < -1 {
                    return Err("ERR value for ENTRIESREAD must be positive or -1".into());
                }
                options.read = u64::try_from(read).ok();
            } else {
                return Err(misused(call));
            }
        }
        Ok(options)
    }

    /// Returns `ENTRIESREAD`, capped at the number of entries ever added.
    fn read_of(&self, log: &Log) -> Option<i64> {
        self.read
            .and_then(|read| i64::try_from(read.min(log.added)).ok())
    }
}

pub(super) fn create(call: &Call, draft: &mut Draft) -> Answer {
    let (key, name, options) = (call.arg(2), call.arg(3), Options::parse(call)?);
    let there = Opened::change(draft, key)?;
    if there.is_none() && !options.make {
        return Err(NO_STREAM.into());
    }
    if call.args.len() > 8 {
        return Err(misused(call));
    }
    let last = match call.arg(4).as_ref() {
        b"$" => there.as_ref().map_or(Id::MIN, |stream| stream.log.last),
        id => Id::parse(id, 0)?,
    };
    let stream = match there {
        Some(stream) => stream,
        None => {
            let mut stream = Opened::begin(draft, key)?;
            stream.put_log(draft)?;
            stream
        }
    };
    if stream.group(draft, name)?.is_some() {
        return Err("BUSYGROUP Consumer Group name already exists".into());
    }
    let read = options.read_of(&stream.log);
    let group = ConsumerGroup {
        name: name.clone(),
        last,
        read,
        pending_from: Id::MAX,
        ..ConsumerGroup::default()
    };
    stream.put_group(draft, &group)?;
    Ok(Reply::ok())
}

pub(super) fn set_id(call: &Call, draft: &mut Draft) -> Answer {
    let options = Options::parse(call)?;
    let (stream, mut group) = existing(call, draft)?;
    if !matches!(call.args.len(), 5 | 7) {
        return Err(misused(call));
    }
    group.last = match call.arg(4).as_ref() {
        b"$" => stream.log.last,
        id => Id::parse_any(id, 0)?,
    };
    group.read = options.read_of(&stream.log);
    group.passed.clear();
    group.ordered_after = None;
    stream.put_group(draft, &group)?;
    Ok(Reply::ok())
}

pub(super) fn destroy(call: &Call, draft: &mut Draft) -> Answer {
    let mut stream = Opened::change(draft, call.arg(2))?.ok_or(NO_STREAM)?;
    let Some(group) = stream.group(draft, call.arg(3))? else {
        return Ok(Reply::Int(0));
    };
    // The group may be all that a concurrent removal has left of the stream.
    if stream.log.writers.is_empty() {
        stream.put_log(draft)?;
    }
    stream.remove_group(draft, &group)?;
    Ok(Reply::Int(1))
}

pub(super) fn create_consumer(call: &Call, draft: &mut Draft) -> Answer {
    let ((stream, group), name) = (existing(call, draft)?, call.arg(4));
    if stream.consumer(draft, &group, name)?.is_some() {
        return Ok(Reply::Int(0));
    }
    let seen = draft.now();
    stream.put_consumer(draft, &group, name, Consumer { seen, active: None })?;
    Ok(Reply::Int(1))
}

pub(super) fn delete_consumer(call: &Call, draft: &mut Draft) -> Answer {
    let ((stream, group), name) = (existing(call, draft)?, call.arg(4));
    if stream.consumer(draft, &group, name)?.is_none() {
        return Ok(Reply::Int(0));
    }
    Ok(int_reply(stream.remove_consumer(draft, &group, name)?))
}

/// Opens a stream and its consumer group, failing if either is missing.
fn existing<'k>(
    call: &Call<'k>,
    draft: &mut Draft,
) -> Result<(Opened<'k>, ConsumerGroup), CommandError> {
    let (key, name) = (call.arg(2), call.arg(3));
    let stream = Opened::change(draft, key)?.ok_or(NO_STREAM)?;
    let group = stream
        .group(draft, name)?
        .ok_or_else(|| no_such_group(key, name))?;
    Ok((stream, group))
}

#[cfg(test)]
mod tests {
    use crate::harness::TestReplica;
    use redynamo_resp::Reply;

    /// Redis 8 caps `ENTRIESREAD`. Redis 7 accepts any value, and then reports a negative lag.
    #[test]
    fn entriesread_is_capped_at_the_number_of_entries_added() {
        let mut replica = TestReplica::new(1);
        replica.run("XADD s 1-0 f v");
        let mut progress_after = |line: &str| {
            assert_eq!(replica.run(line), Reply::ok(), "{line}");
            let Reply::Array(groups) = replica.run("XINFO GROUPS s") else {
                panic!("groups")
            };
            let Some(Reply::Map(group)) = groups.last() else {
                panic!("a group")
            };
            let value = |name| {
                group
                    .iter()
                    .find(|(key, _)| *key == Reply::bulk_static(name))
                    .map(|(_, value)| value.clone())
            };
            ["entries-read", "lag"].map(value)
        };
        let [none, one] = [0, 1].map(|number| Some(Reply::Int(number)));
        assert_eq!(
            progress_after("XGROUP CREATE s g 0 ENTRIESREAD 7"),
            [one.clone(), one.clone()]
        );
        assert_eq!(
            progress_after("XGROUP CREATE s h $ ENTRIESREAD 7"),
            [one.clone(), none]
        );
        assert_eq!(
            progress_after("XGROUP SETID s h 0 ENTRIESREAD 7"),
            [one.clone(), one]
        );
    }
}
