//! A write for the target, and how a batch of them is spread over connections.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Seek, Write};

use smallvec::{SmallVec, smallvec};

use super::state::{NEVER, Name};
use super::wire::{Args, write_bulk, write_command, write_header};

/// One command for the target.
pub struct Op {
    pub db: u8,
    pub args: Args,
    /// The keys that it writes, then those that it only reads.
    pub keys: SmallVec<[Name; 1]>,
    /// How many of them it writes.
    pub written: usize,
    /// The value of a `SET` that is too long for memory; it stands in for the third argument.
    pub value_file: Option<File>,
    /// Whether its key is deleted first, in one transaction with it.
    pub replaces: bool,
    /// From this time on, something that it builds on may have expired in the target.
    pub valid_until: u64,
    /// Whether an error reply is mended by copying its keys again, rather than reported.
    pub recopy_on_error: bool,
}

impl Op {
    pub fn new(name: &Name, args: Args) -> Op {
        Op {
            db: name.db,
            args,
            keys: smallvec![name.clone()],
            written: 1,
            value_file: None,
            replaces: false,
            valid_until: NEVER,
            recopy_on_error: false,
        }
    }

    /// How many replies it gets; the last one counts.
    pub fn replies(&self) -> usize {
        if self.replaces { 4 } else { 1 }
    }

    pub fn write(&self, out: &mut impl Write) -> io::Result<()> {
        if self.replaces {
            write_command(out, &["MULTI"])?;
            write_command(out, &[b"DEL", &self.keys[0].key[..]])?;
        }
        write_header(out, b'*', self.args.len() as u64)?;
        for (at, word) in self.args.iter().enumerate() {
            match self.value_file.as_ref() {
                Some(mut file) if at == 2 => {
                    file.rewind()?;
                    write_header(out, b'$', file.metadata()?.len())?;
                    io::copy(&mut file, out)?;
                    out.write_all(b"\r\n")?;
                }
                _ => write_bulk(out, word)?,
            }
        }
        if self.replaces { write_command(out, &["EXEC"]) } else { Ok(()) }
    }
}

/// For each of `lanes` connections, the positions of the ops that it sends, in order.
///
/// Ops that share a key keep their order on one connection. A node's pipeline stalls whenever a key repeats, so the first
/// op of every key goes first, then the second of every key, and so on.
pub fn schedule(ops: &[Op], lanes: usize, lane_of: impl Fn(&Name) -> usize) -> Vec<Vec<usize>> {
    // The lane of each key, and the wave of its last op.
    let mut places: HashMap<&Name, (usize, usize)> = HashMap::with_capacity(ops.len());
    places.extend(ops.iter().filter(|op| op.keys.len() > 1).flat_map(|op| &op.keys).map(|name| (name, (0, 0))));
    let (mut planned, mut waves) = (vec![Vec::new(); lanes], Vec::with_capacity(ops.len()));
    for (at, op) in ops.iter().enumerate() {
        let known = op.keys.iter().filter_map(|name| places.get(name)).max().copied();
        let (lane, wave) = known.unwrap_or_else(|| (lane_of(&op.keys[0]), 0));
        places.extend(op.keys.iter().map(|name| (name, (lane, wave + 1))));
        planned[lane].push(at);
        waves.push(wave);
    }
    planned.iter_mut().for_each(|lane| lane.sort_by_key(|at| (waves[*at], ops[*at].db)));
    planned
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ops_that_share_a_key_keep_their_order_on_one_lane() {
        let op = |keys: &str| {
            let keys: SmallVec<_> = keys.bytes().map(|key| Name { db: 0, key: vec![key].into() }).collect();
            Op { keys: keys.clone(), ..Op::new(&keys[0], Vec::new()) }
        };
        let ops = ["a", "a", "ab", "b", "c", "c", "d", "ef"].map(op);
        assert_eq!(schedule(&ops, 2, |_| 1), [vec![0, 7, 1, 2, 3], vec![4, 6, 5]]);
    }
}
