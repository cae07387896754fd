//! `redynamo import`, from real servers and their files.
