//! Errors that the CLI must recognise by text, because they have no code of their own. Nodes format them and the CLI parses them
//! with the same table.

use std::fmt::Display;

use redynamo_base::wording::Wording;

/// An error that the CLI recognises by its text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KnownError {
    Syntax,
    /// A command has too few or too many arguments.
    WrongArity,
    /// A layout change has to wait for another one.
    ChangeUnderWay,
    /// The named backup does not exist on the node.
    NoBackup,
    /// Every file of the backup to restore is damaged.
    AllDamaged,
}

impl KnownError {
    const ALL: [KnownError; 5] = [
        KnownError::Syntax,
        KnownError::WrongArity,
        KnownError::ChangeUnderWay,
        KnownError::NoBackup,
        KnownError::AllDamaged,
    ];

    fn wording(self) -> Wording {
        Wording(match self {
            KnownError::Syntax => "syntax error",
            KnownError::WrongArity => "wrong number of arguments for '{}' command",
            KnownError::ChangeUnderWay => {
                "layout {} is on its way: what was staged stays so, commit it when that is over"
            }
            KnownError::NoBackup => "there is no backup {}",
            KnownError::AllDamaged => "every file of the backup is damaged",
        })
    }

    /// Formats the error message with `detail`, without the `ERR` prefix.
    pub fn text(self, detail: impl Display) -> String {
        self.wording().with(detail)
    }

    /// Identifies an error from its message, with or without the `ERR` prefix.
    pub fn of_text(text: &str) -> Option<KnownError> {
        let text = text.strip_prefix("ERR ").unwrap_or(text);
        let fits = |known: &KnownError| known.wording().detail_of(text).is_some();
        KnownError::ALL.into_iter().find(fits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::errors::SYNTAX;

    /// The texts must not change, because the CLI and nodes interoperate with those of the previous release.
    #[test]
    fn error_texts_of_earlier_releases_are_formatted_and_parsed_unchanged() {
        let released = [
            "ERR syntax error",
            "ERR wrong number of arguments for '7' command",
            "ERR layout 7 is on its way: what was staged stays so, commit it when that is over",
            "ERR there is no backup 7",
            "ERR every file of the backup is damaged",
        ];
        assert_eq!(released.len(), KnownError::ALL.len());
        for (known, text) in KnownError::ALL.into_iter().zip(released) {
            assert_eq!(format!("ERR {}", known.text(7)), text);
            assert_eq!(KnownError::of_text(text), Some(known));
            assert_eq!(KnownError::of_text(&known.text(7)), Some(known));
        }
        assert_eq!(KnownError::of_text(SYNTAX), Some(KnownError::Syntax));
    }

    #[test]
    fn error_text_that_merely_contains_a_known_message_is_not_parsed_as_that_error() {
        for text in [
            "ERR there is no node is on its way",
            "/mnt/there is no backup here/a: permission denied",
        ] {
            assert_eq!(KnownError::of_text(text), None, "{text}");
        }
    }
}
