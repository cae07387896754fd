//! Redis logs `XADD` and `XTRIM` in forms that only its loader and its replicas accept:
//!
//! - An approximate trim (`~`) is logged as the resulting exact trim, but keeps its `LIMIT`.
//! - `IDMP` and `IDMPAUTO` are logged with the assigned entry id. A duplicate, which added no entry, keeps its `*`.

use super::wire::{Args, args};
use redynamo_commands::stream::automatic_name;

/// Converts a logged `XADD` or `XTRIM` into equivalent commands that a client may send.
pub(crate) fn as_client_commands(command: Args) -> Vec<Args> {
    let Some(([verb, key], mut rest)) = command.split_first_chunk() else {
        return vec![command];
    };
    let (mut bound, mut limit, mut policy, mut creation) = (&[][..], &[][..], &[][..], &[][..]);
    let mut message = &[][..];
    while let [option, more @ ..] = rest {
        let (words, count) = match (&option.to_ascii_uppercase()[..], more) {
            (b"NOMKSTREAM", _) => (&mut creation, 1),
            (b"KEEPREF" | b"DELREF" | b"ACKED", _) => (&mut policy, 1),
            (b"MAXLEN" | b"MINID", [sign, _, ..]) if sign == "=" || sign == "~" => (&mut bound, 3),
            (b"MAXLEN" | b"MINID", [_, ..]) => (&mut bound, 2),
            (b"LIMIT", [_, ..]) => (&mut limit, 2),
            (b"IDMPAUTO", [_, ..]) => (&mut message, 2),
            (b"IDMP", [_, _, ..]) => (&mut message, 3),
            // The entry id ends the options.
            _ => break,
        };
        (*words, rest) = rest.split_at(count);
    }
    if bound.get(1).is_none_or(|sign| sign != "~") {
        limit = &[];
    }
    let (start, trim) = ([verb.clone(), key.clone()], [policy, bound, limit].concat());
    let ([_, producer, name @ ..], [id, fields @ ..]) = (message, rest) else {
        return vec![[&start[..], creation, &trim, rest].concat()];
    };
    if id == "*" {
        return Vec::new();
    }
    let name = name.first().cloned();
    let name = name.unwrap_or_else(|| automatic_name(fields));
    let [producer, id] = [producer, id].map(Clone::clone);
    let record = args!["XIDMPRECORD", key.clone(), producer, name, id];
    let mut commands = vec![[&start[..], creation, rest].concat(), record];
    // Trim last, since trimming may remove the new entry.
    if !bound.is_empty() {
        commands.push([args!["XTRIM", key.clone()], trim].concat());
    }
    commands
}
