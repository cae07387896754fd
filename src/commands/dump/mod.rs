//! Conversion of keys to and from Redis' formats, for `DUMP`, `RESTORE`, `MIGRATE`, snapshots and Redis replicas.

pub mod changes;
mod encode;
mod list_changes;
pub mod migrate;
mod restore;

pub use self::encode::KeyEncoder;
pub(crate) use self::encode::{Encoded, encode_key};
pub use self::restore::BAD_FOOTER;
use super::core::call::Call;
use super::core::errors::Answer;
use super::core::handling::{Mark, Secrets};
use super::core::notify::Events;
use super::core::spec::{Flags, Group, Handler, KeySearch, Keys, Spec};
use crate::core::kind;
use redynamo_model::{Fault, View};
use redynamo_rdb::write::RdbVersion;
use redynamo_resp::Reply;

const BY_SIZE: &str = "O(N), N the size of the value";
const DANGEROUS: &[&str] = &["keyspace", "dangerous"];
const RESTORE_SYNTAX: &str =
    "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]";
const MIGRATE_SYNTAX: &str = "host port <key | \"\"> destination-db timeout [COPY] [REPLACE] \
                              [AUTH password | AUTH2 username password] [KEYS key [key ...]]";

pub(super) const DUMP: Spec = Spec::new("DUMP", "key", Group::Generic, Handler::Read(dump))
    .doc(
        "Returns the value of a key in Redis' serialized form.",
        "2.6.0",
        BY_SIZE,
    )
    .keys(Keys::FIRST)
    .tips(&["nondeterministic_output"]);

pub(super) const RESTORE: Spec = Spec::new(
    "RESTORE",
    RESTORE_SYNTAX,
    Group::Generic,
    Handler::Write(restore::restore),
)
.kind(kind::merges_if_it_replaces)
.mark(Mark::UsesAccessTime)
.doc(
    "Creates a key from a DUMP payload of redynamo, Redis or Valkey.",
    "2.6.0",
    BY_SIZE,
)
.flags(Flags::DENYOOM)
.keys(Keys::FIRST)
.access(&[&["OW", "update"]])
.categories(DANGEROUS)
.events(Events::Writes("restore"));

pub(super) const RESTORE_ASKING: Spec = Spec {
    name: "RESTORE-ASKING",
    group: Group::Server,
    ..RESTORE
}
.doc(
    "RESTORE, as MIGRATE sends it from a node of a Redis Cluster.",
    "3.0.0",
    BY_SIZE,
)
.flags(Flags::ASKING)
.internal();

pub(super) const MIGRATE: Spec = Spec::new(
    "MIGRATE",
    MIGRATE_SYNTAX,
    Group::Generic,
    Handler::Cluster(migrate::parse),
)
.doc("Moves or copies keys to another server.", "2.6.0", BY_SIZE)
.flags(Flags::WRITE)
.keys(Keys::Found(
    migrate::keys,
    &[KeySearch::At(3), KeySearch::AllAfter("KEYS", -2)],
))
.access(&[&["RW", "access", "delete"]])
.events(Events::Writes("del"))
.mark(Mark::AskedWithinStep)
.tips(&["nondeterministic_output"])
.categories(DANGEROUS)
.secrets(Secrets::Found(migrate::secrets));

/// Encodes a key for `DUMP`, in an RDB version that can represent all its data.
pub fn encode_whole(view: &mut View, key: &[u8]) -> Result<Option<Encoded>, Fault> {
    let version = if super::stream::needs_redis_8(view, key)? {
        RdbVersion::Redis88
    } else {
        RdbVersion::Redis74
    };
    encode_key(view, key, Some(version))
}

fn dump(call: &Call, view: &mut View) -> Answer {
    let encoded = encode_whole(view, call.arg(1))?;
    Ok(Reply::bulk_or_nil(
        encoded.map(|encoded| encoded.value.payload()),
    ))
}

#[cfg(test)]
mod tests;
