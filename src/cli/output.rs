//! Printing that survives a closed pipe. `println!` panics there, and would end an order half way.

use std::fmt::Display;
use std::io::{Write, stderr, stdout};

/// Writes a line to the standard output.
pub fn print_line(line: impl Display) {
    let _ = writeln!(stdout(), "{line}");
}

/// Writes a line to the standard error.
pub fn eprint_line(line: impl Display) {
    eprint(format_args!("{line}\n"));
}

/// Writes to the standard error without ending the line.
pub fn eprint(text: impl Display) {
    let _ = write!(stderr(), "{text}");
}
