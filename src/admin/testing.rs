//! Test fixtures: those of `redynamo-server`, with this crate behind the server.

#[path = "../server/testing/fixture.rs"]
mod fixture;

pub(crate) use self::fixture::{run, server, server_among, server_and_store};
use redynamo_server::Admin;

const ADMIN: &dyn Admin = &crate::Operations;
