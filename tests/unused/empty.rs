//! Replaces the dependencies that `porcupine-rs` declares and does not use. See `[patch]` in the top `Cargo.toml`.
