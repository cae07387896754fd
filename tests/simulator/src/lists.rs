//! The queue workload: clients push at one end of a list and pop from the other, sometimes blocking.
//!
//! Every acknowledged element must be popped at least once or remain in the list. If writes are serialized, elements are popped
//! exactly once and in order, and no pop finds a non-empty list empty.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::clients::SimClient;
use super::history::{Deed, Op, Outcome, SimKey};
use redynamo_base::id::Db;
use redynamo_resp::Reply;

/// The maximum number of elements that one command pops.
const MOST: usize = 2;

impl SimClient {
    pub(super) async fn on_list(&mut self, key: SimKey) {
        let db = Db(0);
        match self.rng.below(16) {
            0..=6 => {
                let value = self.value();
                self.send(db, &[b"RPUSH", &key, &value], &key, |_| {
                    Deed::Join(value.clone())
                })
                .await;
            }
            7..=9 => self.send(db, &[b"LPOP", &key], &key, popped).await,
            10 => self.send(db, &[b"LPOP", &key, b"2"], &key, popped).await,
            11..=13 => self.send(db, &[b"BLPOP", &key, b"0.4"], &key, popped).await,
            14 => {
                self.send(
                    db,
                    &[b"BLMPOP", b"1.5", b"1", &key, b"LEFT", b"COUNT", b"2"],
                    &key,
                    popped,
                )
                .await
            }
            _ => drop(self.ask(db, &[b"LLEN", &key]).await),
        }
    }
}

/// Extracts the popped values from a reply. Values start with `v`, unlike key names.
fn popped(reply: &Reply) -> Deed {
    fn values(reply: &Reply) -> Vec<Bytes> {
        match reply {
            Reply::Bulk(value) if value.starts_with(b"v") => vec![value.clone()],
            Reply::Array(parts) => parts.iter().flat_map(values).collect(),
            _ => Vec::new(),
        }
    }
    Deed::Leave(values(reply).into_iter().collect())
}

/// Checks a list's final elements, `there`, against its history. `follow` is whether writes are serialized.
pub(crate) fn check_list(ops: &[Op], there: &[Bytes], follow: bool) -> Result<(), String> {
    let pushed: BTreeMap<&Bytes, &Op> = ops
        .iter()
        .filter(|op| op.happened())
        .filter_map(|op| {
            if let Deed::Join(value) = &op.deed {
                Some((value, op))
            } else {
                None
            }
        })
        .collect();
    let pops: Vec<(&Bytes, &Op)> = ops
        .iter()
        .filter(|op| op.is_acknowledged())
        .flat_map(taken)
        .collect();
    let left: BTreeSet<&Bytes> = there.iter().collect();
    if let Some(strange) = pops
        .iter()
        .map(|(value, _)| *value)
        .chain(there)
        .find(|value| !pushed.contains_key(value))
    {
        return Err(format!("{strange:?} was never pushed"));
    }
    let had: BTreeSet<&Bytes> = pops.iter().map(|(value, _)| *value).collect();
    let lost: Vec<_> = pushed
        .iter()
        .filter(|(value, push)| {
            push.is_acknowledged() && !had.contains(*value) && !left.contains(*value)
        })
        .collect();
    // Each pop with an unknown outcome may account for up to `MOST` of the missing elements.
    let unknown = ops
        .iter()
        .filter(|op| op.outcome == Outcome::Unknown && matches!(op.deed, Deed::Leave(_)))
        .count();
    if lost.len() > unknown * MOST {
        return Err(format!(
            "of what was pushed nobody was given, and nothing is left of: {lost:?}"
        ));
    }
    for (value, pop) in &pops {
        if pushed[value].is_acknowledged()
            && pushed[value].was_over(pop.began)
            && left.contains(value)
        {
            return Err(format!("{value:?} was taken by {pop:?} and is there"));
        }
    }
    if !follow {
        return Ok(());
    }
    let stayed = |value: &Bytes, op: &Op| {
        left.contains(value)
            || pops
                .iter()
                .any(|(taken, pop)| *taken == value && op.was_over(pop.began))
    };
    let vain = |op: &&Op| {
        op.is_acknowledged() && matches!(&op.deed, Deed::Leave(values) if values.is_empty())
    };
    for op in ops.iter().filter(vain) {
        let before = |push: &Op| push.is_acknowledged() && push.was_over(op.began);
        if let Some((value, _)) = pushed
            .iter()
            .find(|(value, push)| before(push) && stayed(value, op))
        {
            return Err(format!(
                "{op:?} found nothing, and {value:?} was there all the time"
            ));
        }
    }
    check_order(&pushed, &pops, there)
}

fn taken(op: &Op) -> Vec<(&Bytes, &Op)> {
    if let Deed::Leave(values) = &op.deed {
        values.iter().map(|value| (value, op)).collect()
    } else {
        Vec::new()
    }
}

/// Checks that elements are popped at most once and in FIFO order.
fn check_order(
    pushed: &BTreeMap<&Bytes, &Op>,
    pops: &[(&Bytes, &Op)],
    there: &[Bytes],
) -> Result<(), String> {
    let before = |one: &Bytes, other: &Bytes| {
        let (one, other) = (pushed[one], pushed[other]);
        one.is_acknowledged() && other.is_acknowledged() && one.was_over(other.began)
    };
    for (at, (value, pop)) in pops.iter().enumerate() {
        for (other, next) in &pops[at + 1..] {
            if value == other {
                return Err(format!("{value:?} was given twice: {pop:?} and {next:?}"));
            }
            let (first, then) = if pop.was_over(next.began) {
                (value, other)
            } else {
                (other, value)
            };
            let one_by_one = pop.was_over(next.began) || next.was_over(pop.began);
            if one_by_one && before(then, first) {
                return Err(format!(
                    "{first:?} was given before {then:?}, which had been pushed before it"
                ));
            }
        }
    }
    match there.windows(2).find(|pair| before(&pair[1], &pair[0])) {
        Some(pair) => Err(format!(
            "{:?} stands before {:?}, which was pushed before it",
            pair[0], pair[1]
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(at: u64, deed: Deed, outcome: Outcome) -> Op {
        Op {
            client: 0,
            began: 2 * at,
            ended: 2 * at + 1,
            deed,
            outcome,
            wrote: None,
        }
    }

    fn push(at: u64, value: &'static str) -> Op {
        op(at, Deed::Join(value.into()), Outcome::Done)
    }

    fn pop(at: u64, values: &[&'static str], outcome: Outcome) -> Op {
        op(
            at,
            Deed::Leave(values.iter().map(|value| Bytes::from(*value)).collect()),
            outcome,
        )
    }

    fn check(ops: &[Op], there: &[&'static str]) -> Result<(), String> {
        let there: Vec<Bytes> = there.iter().map(|value| Bytes::from(*value)).collect();
        check_list(ops, &there, true)
    }

    #[test]
    fn list_checker_detects_lost_duplicated_and_reordered_elements() {
        let mut ops = vec![
            push(1, "va"),
            push(2, "vb"),
            push(3, "vc"),
            pop(4, &["va"], Outcome::Done),
        ];
        assert_eq!(check(&ops, &["vb", "vc"]), Ok(()));
        assert!(check(&ops, &["vc"]).is_err_and(|why| why.contains("nothing is left")));
        assert!(check(&ops, &["va", "vb", "vc"]).is_err_and(|why| why.contains("and is there")));
        assert!(check(&ops, &["vc", "vb"]).is_err_and(|why| why.contains("stands before")));
        assert!(check(&ops, &["vb", "vc", "vd"]).is_err_and(|why| why.contains("never pushed")));
        ops.push(pop(5, &["va"], Outcome::Done));
        assert!(check(&ops, &["vb", "vc"]).is_err_and(|why| why.contains("twice")));
        ops.pop();
        ops.extend([
            pop(5, &["vc"], Outcome::Done),
            pop(6, &["vb"], Outcome::Done),
        ]);
        assert!(check(&ops, &[]).is_err_and(|why| why.contains("was given before")));
        let ops = [
            push(1, "va"),
            pop(2, &[], Outcome::Done),
            pop(3, &["va"], Outcome::Done),
        ];
        assert!(check(&ops, &[]).is_err_and(|why| why.contains("found nothing")));
    }

    #[test]
    fn list_checker_allows_a_pop_with_unknown_outcome_to_remove_elements() {
        let ops = [
            push(1, "va"),
            push(2, "vb"),
            push(3, "vc"),
            pop(4, &[], Outcome::Unknown),
        ];
        for there in [&["va", "vb", "vc"][..], &["vb", "vc"], &["vc"]] {
            assert_eq!(check(&ops, there), Ok(()));
        }
        assert!(check(&ops, &[]).is_err());
    }

    #[test]
    fn popped_values_are_extracted_from_every_reply_shape() {
        let value = Reply::bulk("v1.1");
        let pair = Reply::array([Reply::bulk("y1"), value.clone()]);
        let many = Reply::array([
            Reply::bulk("y1"),
            Reply::array([value.clone(), Reply::bulk("v1.2")]),
        ]);
        assert_eq!(popped(&value), popped(&pair));
        assert_eq!(
            popped(&many),
            Deed::Leave(["v1.1".into(), "v1.2".into()].into())
        );
        assert_eq!(popped(&Reply::NilArray), Deed::Leave(BTreeSet::new()));
    }
}
