//! The code of an error reply: its first word, which Redis and its clients treat as the error's type.

/// The error codes from redynamo or Redis that the subcommands handle specially.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCode {
    /// Plain `ERR`, or one of search's codes.
    Generic,
    WrongType,
    NoGroup,
    BusyGroup,
    NoScript,
    InvalidObject,
    Misconfigured,
    OutOfMemory,
    NoPermission,
    NoAuth,
    Loading,
    WrongPassword,
    /// The message begins with an ordinary word, as many errors of JSON and Bloom filter commands do.
    Absent,
    Other,
}

impl ErrorCode {
    /// Parses the code from an error message given without RESP's leading `-`.
    pub fn of_text(text: impl AsRef<[u8]>) -> ErrorCode {
        let mut words = text.as_ref().split(|byte| *byte == b' ');
        match words.next().unwrap_or_default() {
            b"ERR" => ErrorCode::Generic,
            b"WRONGTYPE" => ErrorCode::WrongType,
            b"NOGROUP" => ErrorCode::NoGroup,
            b"BUSYGROUP" => ErrorCode::BusyGroup,
            b"NOSCRIPT" => ErrorCode::NoScript,
            b"INVALIDOBJ" => ErrorCode::InvalidObject,
            b"MISCONF" => ErrorCode::Misconfigured,
            b"OOM" => ErrorCode::OutOfMemory,
            b"NOPERM" => ErrorCode::NoPermission,
            b"LOADING" => ErrorCode::Loading,
            b"NOAUTH" => ErrorCode::NoAuth,
            b"WRONGPASS" => ErrorCode::WrongPassword,
            word if word.starts_with(b"SEARCH_") => ErrorCode::Generic,
            word if word.iter().any(u8::is_ascii_lowercase) => ErrorCode::Absent,
            _ => ErrorCode::Other,
        }
    }
}

/// Returns whether an error says that there is no such search index. A target without search does not know the command.
pub(super) fn is_missing_index(text: &[u8]) -> bool {
    text.starts_with(b"SEARCH_INDEX_NOT_FOUND") || text.starts_with(b"ERR unknown command")
}

/// Returns whether an error says that a search index, or one of its fields, exists already.
pub(super) fn is_defined_already(text: &[u8]) -> bool {
    text.starts_with(b"SEARCH_INDEX_EXISTS")
        || text.starts_with(b"SEARCH_QUERY_BAD Duplicate field")
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_base::memory::NO_MEMORY;
    use redynamo_commands::core::errors::{NO_AUTH, SYNTAX, WRONG_TYPE};
    use redynamo_commands::scripting::NO_SCRIPT;

    #[test]
    fn error_code_is_the_whole_first_word() {
        for (text, code) in [
            (SYNTAX, ErrorCode::Generic),
            (WRONG_TYPE, ErrorCode::WrongType),
            (NO_SCRIPT, ErrorCode::NoScript),
            (NO_MEMORY, ErrorCode::OutOfMemory),
            (NO_AUTH, ErrorCode::NoAuth),
            ("NOAUTHORITY here", ErrorCode::Other),
            ("ERR NOAUTH", ErrorCode::Generic),
            ("Bad capacity", ErrorCode::Absent),
            ("", ErrorCode::Other),
        ] {
            assert_eq!(ErrorCode::of_text(text), code, "{text}");
        }
    }
}
