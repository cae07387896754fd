//! Which keys a logged command writes and reads.

use bytes::Bytes;

use redynamo_base::kind::Kind;
use redynamo_base::num::parse_u64;
use redynamo_commands::core::spec::{Group, Handler};
use redynamo_commands::{Call, resolve};

pub(crate) struct Footprint {
    /// The database and name of each key that the command writes, followed by those that it only reads.
    pub(crate) keys: Vec<(u64, Bytes)>,
    /// The number of leading entries of `keys` that are written.
    pub(crate) written: usize,
    /// The data type that the command writes; `None` if it accepts any type.
    pub(crate) kind: Option<Kind>,
    /// The index of the argument that names the destination database of `MOVE` or `COPY`. The first entry of `keys` is the key in
    /// that database.
    pub(crate) db_argument: Option<usize>,
    /// Whether the command may access undeclared keys, as a script or `SORT` with patterns does.
    pub(crate) reads_undeclared_keys: bool,
}

impl Footprint {
    /// Returns the keys that a command reads and writes, or `None` if the command is not supported.
    pub(crate) fn of(db: u64, args: &[Bytes]) -> Option<Footprint> {
        let spec = resolve(args).ok()?;
        let positions = spec.keys.positions(args);
        let named = positions.into_iter().filter_map(|at| args.get(at));
        let mut keys: Vec<_> = named.map(|key| (db, key.clone())).collect();
        let written = match spec.name {
            "COPY" | "SORT" | "GEORADIUS" | "GEORADIUSBYMEMBER" => {
                keys.reverse();
                1
            }
            "MOVE" => {
                keys.extend_from_within(..);
                2
            }
            name if name.ends_with("STORE") || name == "BITOP" || name == "PFMERGE" => 1,
            _ => keys.len(),
        };
        let db_argument = match spec.name {
            "MOVE" => Some(2),
            "COPY" => (4..args.len()).rfind(|at| args[at - 1].eq_ignore_ascii_case(b"DB")),
            _ => None,
        };
        if let Some(at) = db_argument {
            keys.first_mut()?.0 = parse_u64(args.get(at)?)?;
        }
        let kind = match spec.group {
            Group::String | Group::Bitmap | Group::Hyperloglog => Some(Kind::Text),
            Group::Hash => Some(Kind::Hash),
            Group::List => Some(Kind::List),
            Group::Set => Some(Kind::Set),
            Group::SortedSet | Group::Geo => Some(Kind::Zset),
            Group::Stream => Some(Kind::Stream),
            Group::Json => Some(Kind::Json),
            Group::Bloom => Some(Kind::Bloom),
            Group::Generic | Group::Scripting if spec.name != "MIGRATE" => None,
            _ => return None,
        };
        let reads_undeclared_keys = matches!(spec.run, Handler::Script(_))
            || spec
                .reads_undeclared_keys
                .is_some_and(|reads| reads(&Call { spec, args }));
        Some(Footprint {
            written: written.min(keys.len()),
            keys,
            kind,
            db_argument,
            reads_undeclared_keys,
        })
    }
}
