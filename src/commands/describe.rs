//! Implements `COMMAND` and its subcommands using the command table.

use bytes::Bytes;

use super::acl::categories;
use super::core::call::{Call, int_reply, is_one_of};
use super::core::errors::{Answer, SYNTAX};
use super::core::host::CommandQuery;
use super::core::modules::MODULES;
use super::core::spec::{Flags, Keys, Spec};
use super::docs::{access_of_call, all_docs, all_entries, commands, entry, named_docs};
use super::table::{by_full_name, everything, lookup};
use redynamo_base::glob;
use redynamo_resp::Reply;

/// Implements [`Host::describe_commands`](super::core::host::Host::describe_commands).
pub fn run(query: CommandQuery, call: &Call) -> Answer {
    match query {
        CommandQuery::All => Ok(all_entries()),
        CommandQuery::Count => Ok(int_reply(commands().len())),
        CommandQuery::Docs => docs(call),
        CommandQuery::GetKeys => get_keys(call),
        CommandQuery::GetKeysAndFlags => get_keys_and_flags(call),
        CommandQuery::Info => info(call),
        CommandQuery::List => list(call),
    }
}

fn docs(call: &Call) -> Answer {
    match call.cursor(2).rest() {
        [] => Ok(all_docs()),
        names => {
            let specs = names.iter().filter_map(|name| by_full_name(name));
            Ok(Reply::Map(specs.map(named_docs).collect()))
        }
    }
}

fn get_keys(call: &Call) -> Answer {
    let (_, keys) = keys(call)?;
    Ok(Reply::array(keys.into_iter().map(Reply::Bulk)))
}

fn get_keys_and_flags(call: &Call) -> Answer {
    let ((spec, keys), args) = (keys(call)?, call.cursor(2).rest());
    let described = |(at, key)| Reply::array([Reply::Bulk(key), access_of_call(spec, args, at)]);
    let pairs = keys.into_iter().enumerate().map(described);
    Ok(Reply::array(pairs))
}

fn info(call: &Call) -> Answer {
    match call.cursor(2).rest() {
        [] => Ok(all_entries()),
        names => Ok(Reply::array(
            names
                .iter()
                .map(|name| by_full_name(name).map_or(Reply::Nil, entry)),
        )),
    }
}

fn list(call: &Call) -> Answer {
    let fits: Box<dyn Fn(&Spec) -> bool> = match call.cursor(2).rest() {
        [] => Box::new(|_| true),
        [by, kind, arg] if by.eq_ignore_ascii_case(b"filterby") => match &kind.to_ascii_lowercase()
            [..]
        {
            b"module" => Box::new(|spec| {
                MODULES
                    .iter()
                    .any(|(name, group)| *arg == name.as_bytes() && spec.group == *group)
            }),
            b"aclcat" => Box::new(|spec| is_one_of(arg, &categories(spec))),
            b"pattern" => Box::new(|spec| glob::matches_nocase(arg, spec.full_name().as_bytes())),
            _ => return Err(SYNTAX.into()),
        },
        _ => return Err(SYNTAX.into()),
    };
    let names = everything().filter(|spec| fits(spec)).map(Spec::full_name);
    Ok(Reply::array(names.map(Reply::bulk)))
}

/// Resolves the command passed to `COMMAND GETKEYS`, and extracts its keys.
fn keys(call: &Call) -> Result<(&'static Spec, Vec<Bytes>), crate::CommandError> {
    let args = call.cursor(2).rest();
    let spec = lookup(args).map_err(|_| "ERR Invalid command specified")?;
    if matches!(spec.keys, Keys::None) {
        return Err("ERR The command has no key arguments".into());
    }
    if !spec.allows(args.len()) {
        return Err("ERR Invalid number of arguments specified for command".into());
    }
    let keys: Vec<Bytes> = Call { spec, args }.keys().cloned().collect();
    if keys.is_empty() && !spec.flags.has(Flags::NO_MANDATORY_KEYS) {
        Err("ERR Invalid arguments specified for command".into())
    } else {
        Ok((spec, keys))
    }
}
