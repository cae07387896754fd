//! The `DYNAMO` commands that change the cluster layout: joining, leaving and replacing nodes. Any node accepts them and runs
//! them through [`Host::operate`].
//!
//! `DYNAMO LAYOUT STAGE change` stages a change. `PLAN` previews the data movement of the staged changes, `COMMIT` applies them
//! and `REVERT` discards them. The short form (`DYNAMO LEAVE node`) stages and commits in one command.

use super::operate::{OperatorRequest, answer};
use super::{SINCE, first, sub};
use crate::core::call::{Call, Cursor, int_as};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::core::host::Host;
pub use crate::core::operator::{LayoutEdit, OfLayout};
use crate::core::session::Session;
use crate::core::spec::{Flags, Handler, Spec};
use redynamo_base::id::Db;

pub(crate) const LAYOUT: Spec = sub(
    "LAYOUT",
    "[SHOW | PLAN [change] | STAGE change | COMMIT | REVERT]",
    Handler::Node(layout),
)
.doc(
    "Shows the data distribution; stages, shows, commits or discards layout changes.",
    SINCE,
    "O(N), N the number of partitions",
)
.flags(Flags::ADMIN);
pub(crate) const TRANSFERS: Spec = sub("TRANSFERS", "", Handler::Node(transfers))
    .doc(
        "Reports the progress of a layout change and the nodes that it is waiting for.",
        SINCE,
        "O(N), N the number of partitions",
    )
    .flags(Flags::SKIP_SLOWLOG);

const fn change(name: &'static str, syntax: &'static str, doc: &'static str) -> Spec {
    sub(name, syntax, Handler::Node(at_once))
        .doc(doc, SINCE, "O(N), N the number of partitions")
        .flags(Flags::ADMIN)
}

pub(crate) const JOIN: Spec = change(
    "JOIN",
    "node [WEIGHT weight] [ZONE zone]",
    "Assigns a member its share of the data.",
);
pub(crate) const LEAVE: Spec = change(
    "LEAVE",
    "node",
    "Moves a member's data to other nodes, then removes it from the cluster.",
);
pub(crate) const DRAIN: Spec = change(
    "DRAIN",
    "node",
    "Moves a member's data to other nodes, and keeps it in the cluster.",
);
pub(crate) const REMOVE: Spec = change(
    "REMOVE",
    "node [node ...]",
    "Removes permanently failed members. Writes that only they hold are lost, and they cannot rejoin.",
);
pub(crate) const REPLACE: Spec = change(
    "REPLACE",
    "gone-node node",
    "Replaces a permanently failed member with another member.",
);
pub(crate) const WEIGHT: Spec = change(
    "WEIGHT",
    "node weight",
    "Changes how much of the data a member owns.",
);
pub(crate) const ZONE: Spec = change(
    "ZONE",
    "node zone",
    "Changes the zone of a member: owners are spread over zones.",
);
pub(crate) const REPLICAS: Spec = change(
    "REPLICAS",
    "<replicas | -> [DB db]",
    "Sets the number of replicas, for all databases or for one; - resets a database to the default.",
);

fn layout(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let mut rest = call.cursor(first(call));
    let word = rest.next_arg().map(|word| word.to_ascii_uppercase());
    let asked = match word.as_deref() {
        None | Some(b"SHOW") => OfLayout::Show,
        Some(b"PLAN") => OfLayout::Plan(staged(&mut rest)?),
        Some(b"COMMIT") => OfLayout::Commit,
        Some(b"REVERT") => OfLayout::Revert,
        Some(b"STAGE") => OfLayout::Change(staged(&mut rest)?.ok_or(SYNTAX)?, false),
        _ => return Err(SYNTAX.into()),
    };
    rest.finish()?;
    answer(host, OperatorRequest::Layout(asked))
}

fn at_once(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let mut rest = call.cursor(first(call));
    let name = call.spec.name.rsplit('.').next().unwrap_or_default();
    let change = OfLayout::Change(parse(name.as_bytes(), &mut rest)?, true);
    rest.finish()?;
    answer(host, OperatorRequest::Layout(change))
}

fn transfers(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    answer(host, OperatorRequest::Layout(OfLayout::Transfers))
}

/// Parses a layout edit, if any arguments remain.
fn staged(rest: &mut Cursor) -> Result<Option<LayoutEdit>, CommandError> {
    let name = rest.next_arg().map(|word| word.to_ascii_uppercase());
    name.map(|name| parse(&name, rest)).transpose()
}

/// Parses the layout edit `name`, consuming its arguments from `rest`.
fn parse(name: &[u8], rest: &mut Cursor) -> Result<LayoutEdit, CommandError> {
    let join = |node, weight, zone| Ok(LayoutEdit::Join { node, weight, zone });
    match name {
        b"JOIN" => {
            let node = text(rest)?;
            let mut weight = None;
            let mut zone = None;
            loop {
                if rest.take("WEIGHT") {
                    weight = Some(number(rest, 1, u32::MAX)?);
                } else if rest.take("ZONE") {
                    zone = Some(text(rest)?);
                } else {
                    return join(node, weight, zone);
                }
            }
        }
        b"WEIGHT" => join(text(rest)?, Some(number(rest, 0, u32::MAX)?), None),
        b"ZONE" => Ok(LayoutEdit::Zone {
            node: text(rest)?,
            zone: text(rest)?,
        }),
        b"DRAIN" => join(text(rest)?, Some(0), None),
        b"LEAVE" => Ok(LayoutEdit::Leave(text(rest)?)),
        b"REMOVE" => {
            let mut nodes = vec![text(rest)?];
            nodes.extend(std::iter::from_fn(|| text(rest).ok()));
            Ok(LayoutEdit::Remove(nodes))
        }
        b"REPLACE" => Ok(LayoutEdit::Replace {
            gone: text(rest)?,
            by: text(rest)?,
        }),
        b"REPLICAS" => {
            let most = u32::from(redynamo_ring::layout::MAX_REPLICAS);
            let replicas = if rest.take("-") {
                None
            } else {
                Some(number(rest, 1, most)? as u8)
            };
            // Database 255 is reserved for the cluster's internal data.
            let db = if rest.take("DB") {
                Some(Db(number(rest, 0, 254)? as u8))
            } else {
                None
            };
            if replicas.is_none() && db.is_none() {
                Err(SYNTAX.into())
            } else {
                Ok(LayoutEdit::Replicas { replicas, db })
            }
        }
        _ => Err(SYNTAX.into()),
    }
}

fn text(rest: &mut Cursor) -> Result<String, CommandError> {
    Ok(String::from_utf8_lossy(rest.expect()?).into_owned())
}

fn number(rest: &mut Cursor, least: u32, most: u32) -> Result<u32, CommandError> {
    let out = || format!("ERR value is out of range, must be between {least} and {most}").into();
    int_as(rest.expect()?)
        .filter(|number| (least..=most).contains(number))
        .ok_or_else(out)
}

#[cfg(test)]
mod tests {
    use super::super::operate::tests::asked;
    use super::*;

    #[test]
    fn staged_and_immediate_layout_commands_parse_to_the_same_edit() {
        let node = || "n-2".to_owned();
        for (words, change) in [
            (
                "JOIN n-2",
                LayoutEdit::Join {
                    node: node(),
                    weight: None,
                    zone: None,
                },
            ),
            (
                "join n-2 zone east WEIGHT 3",
                LayoutEdit::Join {
                    node: node(),
                    weight: Some(3),
                    zone: Some("east".into()),
                },
            ),
            (
                "WEIGHT n-2 0",
                LayoutEdit::Join {
                    node: node(),
                    weight: Some(0),
                    zone: None,
                },
            ),
            (
                "DRAIN n-2",
                LayoutEdit::Join {
                    node: node(),
                    weight: Some(0),
                    zone: None,
                },
            ),
            (
                "ZONE n-2 west",
                LayoutEdit::Zone {
                    node: node(),
                    zone: "west".into(),
                },
            ),
            ("LEAVE n-2", LayoutEdit::Leave(node())),
            ("REMOVE n-2", LayoutEdit::Remove(vec![node()])),
            (
                "REPLACE n-2 n-3",
                LayoutEdit::Replace {
                    gone: node(),
                    by: "n-3".into(),
                },
            ),
            (
                "REPLICAS 5",
                LayoutEdit::Replicas {
                    replicas: Some(5),
                    db: None,
                },
            ),
            (
                "REPLICAS 2 DB 5",
                LayoutEdit::Replicas {
                    replicas: Some(2),
                    db: Some(Db(5)),
                },
            ),
            (
                "replicas - db 0",
                LayoutEdit::Replicas {
                    replicas: None,
                    db: Some(Db(0)),
                },
            ),
        ] {
            for (prefix, commits) in [
                ("DYNAMO LAYOUT STAGE ", false),
                ("DYNAMO ", true),
                ("DYNAMO.", true),
            ] {
                let expected = OperatorRequest::Layout(OfLayout::Change(change.clone(), commits));
                assert_eq!(
                    asked(&format!("{prefix}{words}")),
                    Ok(expected),
                    "{prefix}{words}"
                );
            }
        }
    }

    #[test]
    fn layout_command_defaults_to_show_and_validates_its_arguments() {
        for (line, expected) in [
            ("DYNAMO LAYOUT", OfLayout::Show),
            ("dynamo.layout show", OfLayout::Show),
            ("DYNAMO LAYOUT PLAN", OfLayout::Plan(None)),
            (
                "DYNAMO LAYOUT PLAN leave n-2",
                OfLayout::Plan(Some(LayoutEdit::Leave("n-2".into()))),
            ),
            ("DYNAMO LAYOUT COMMIT", OfLayout::Commit),
            ("DYNAMO.LAYOUT REVERT", OfLayout::Revert),
            ("DYNAMO.TRANSFERS", OfLayout::Transfers),
        ] {
            assert_eq!(asked(line), Ok(OperatorRequest::Layout(expected)), "{line}");
        }
        for wrong in [
            "DYNAMO LAYOUT x",
            "DYNAMO LAYOUT STAGE",
            "DYNAMO LAYOUT STAGE LEAVE",
            "DYNAMO LAYOUT COMMIT 2",
            "DYNAMO LEAVE a b",
            "DYNAMO REPLICAS 0",
            "DYNAMO REPLICAS 17",
            "DYNAMO REPLICAS -",
            "DYNAMO REPLICAS 2 DB",
            "DYNAMO REPLICAS 2 DB 255",
            "DYNAMO REPLICAS 2 5",
            "DYNAMO WEIGHT a x",
            "DYNAMO JOIN a WEIGHT 0",
        ] {
            assert!(asked(wrong).is_err(), "{wrong}");
        }
    }
}
