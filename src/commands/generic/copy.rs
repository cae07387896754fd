//! `COPY` and `MOVE`, whose target may be in another database.

use bytes::Bytes;

use crate::core::call::{Call, ranged};
use crate::core::errors::{Answer, CommandError, DB_OUT_OF_RANGE, SAME_OBJECT, SYNTAX};
use crate::core::notify::Events;
use crate::core::outcome::Obstacle;
use crate::core::session::{ClientMode, Session};
use crate::core::spec::ClusterCall;
use redynamo_base::id::Db;
use redynamo_model::Draft;
use redynamo_resp::Reply;

const NO_COPY: &str = "ERR Copying to another database is not allowed in cluster mode";
const NO_MOVE: &str = "ERR MOVE is not allowed in cluster mode";

/// Where a `COPY` or `MOVE` puts its key.
pub struct CopyTarget {
    pub db: Db,
    pub key: Bytes,
    pub replace: bool,
    /// Whether the source is deleted.
    pub moves: bool,
}

impl CopyTarget {
    /// Parses a call in the database `own`.
    pub fn of(call: &Call, own: Db) -> Result<CopyTarget, CommandError> {
        let moves = matches!(call.spec.events, Some(Events::Moves(..)));
        let ((db, replace), key) = if moves {
            ((move_target(call, own)?, false), call.arg(1))
        } else {
            (copy_options(call, own)?, call.arg(2))
        };
        Ok(CopyTarget {
            db,
            key: key.clone(),
            replace,
            moves,
        })
    }
}

pub(super) fn parse_copy(call: &Call, session: &Session) -> Result<ClusterCall, CommandError> {
    let (db, replace) = copy_options(call, session.db)?;
    if session.mode == ClientMode::Cluster && db != session.db {
        return Err(NO_COPY.into());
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
        return Err(NO_MOVE.into());
    }
    Ok(ClusterCall::Move {
        key: call.arg(1).clone(),
        db: move_target(call, session.db)?,
    })
}

pub(super) fn copy_or_move(call: &Call, draft: &mut Draft) -> Answer {
    let source = call.arg(1);
    let CopyTarget {
        db,
        key,
        replace,
        moves,
    } = CopyTarget::of(call, draft.db())?;
    check_database(draft, db, if moves { NO_MOVE } else { NO_COPY })?;
    if !draft.exists(source)? || !replace && draft.in_database(db, |draft| draft.exists(&key))? {
        return Ok(Reply::Int(0));
    }
    draft.copy(source, (db, &key))?;
    if moves {
        draft.remove(source)?;
    }
    Ok(Reply::Int(1))
}

/// Checks that a draft may use `db`. `in_cluster_mode` is the error for a client that has only one database.
pub(super) fn check_database(
    draft: &Draft,
    db: Db,
    in_cluster_mode: &'static str,
) -> Result<(), CommandError> {
    match draft.scope().selectable_database_count() {
        _ if draft.scope().can_select(db) => Ok(()),
        None => Err(Obstacle::OtherRegion.into()),
        Some(0) => Err(in_cluster_mode.into()),
        Some(_) => Err(DB_OUT_OF_RANGE.into()),
    }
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
    Ok(Db(u8::try_from(number).map_err(|_| DB_OUT_OF_RANGE)?))
}
