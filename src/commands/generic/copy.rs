//! `COPY` and `MOVE`, whose target may be in another database. This module runs them if both keys can be changed in one atomic
//! step. Otherwise it only parses them, and the coordinator accesses the source and the target separately.

use bytes::Bytes;

use super::keyspace::ranged;
use crate::base::id::Db;
use crate::commands::core::call::Call;
use crate::commands::core::errors::{Answer, CommandError, DB_OUT_OF_RANGE, SAME_OBJECT, SYNTAX};
use crate::commands::core::outcome::Obstacle;
use crate::commands::core::session::{ClientMode, Session};
use crate::commands::core::spec::ClusterCall;
use crate::model::Draft;
use crate::resp::Reply;

pub(super) fn parse_copy(call: &Call, session: &Session) -> Result<ClusterCall, CommandError> {
    let (db, replace) = copy_options(call, session.db)?;
    if session.mode == ClientMode::Cluster && db != session.db {
        return Err("ERR Copying to another database is not allowed in cluster mode".into());
    }
    Ok(ClusterCall::CopyTo {
        source: call.arg(1).clone(),
        destination: call.arg(2).clone(),
        db,
        replace,
    })
}

pub(super) fn parse_move(call: &Call, session: &Session) -> Result<ClusterCall, CommandError> {
    // Cluster clients cannot access other databases.
    if session.mode == ClientMode::Cluster {
        return Err("ERR MOVE is not allowed in cluster mode".into());
    }
    Ok(ClusterCall::Move {
        key: call.arg(1).clone(),
        db: move_target(call, session.db)?,
    })
}

pub(super) fn copy(call: &Call, draft: &mut Draft) -> Answer {
    let (db, replace) = copy_options(call, draft.db())?;
    let copied = copy_to(draft, call.arg(1), (db, call.arg(2)), replace)?;
    Ok(Reply::Int(copied.into()))
}

pub(super) fn move_key(call: &Call, draft: &mut Draft) -> Answer {
    let (key, db) = (call.arg(1), move_target(call, draft.db())?);
    let moved = copy_to(draft, key, (db, key), false)? && draft.remove(key)?;
    Ok(Reply::Int(moved.into()))
}

/// Copies `key` to `target` in database `db`. Returns whether the key was copied.
fn copy_to(
    draft: &mut Draft,
    key: &[u8],
    (db, target): (Db, &[u8]),
    replace: bool,
) -> Result<bool, CommandError> {
    if !draft.scope().reaches(db) {
        return Err(Obstacle::OtherRegion.into());
    }
    if !draft.exists(key)? || !replace && draft.in_database(db, |draft| draft.exists(target))? {
        return Ok(false);
    }
    draft.copy(key, (db, target))?;
    Ok(true)
}

/// Parses the options of `COPY` into the target database and the `REPLACE` flag.
fn copy_options(call: &Call, own: Db) -> Result<(Db, bool), CommandError> {
    let (mut db, mut replace) = (own, false);
    let mut rest = call.cursor(3);
    while let Some(word) = rest.next_arg() {
        if word.eq_ignore_ascii_case(b"REPLACE") {
            replace = true;
        } else if word.eq_ignore_ascii_case(b"DB") {
            db = database(rest.expect()?)?;
        } else {
            return Err(SYNTAX.into());
        }
    }
    if db == own && call.arg(1) == call.arg(2) {
        return Err(SAME_OBJECT.into());
    }
    Ok((db, replace))
}

fn move_target(call: &Call, own: Db) -> Result<Db, CommandError> {
    let db = database(call.arg(2))?;
    if db == own {
        return Err(SAME_OBJECT.into());
    }
    Ok(db)
}

/// Parses a database number. The server checks that the database exists.
fn database(arg: &Bytes) -> Result<Db, CommandError> {
    let number = ranged(arg, i32::MIN.into(), i32::MAX.into())?;
    u8::try_from(number)
        .map(Db)
        .map_err(|_| DB_OUT_OF_RANGE.into())
}
