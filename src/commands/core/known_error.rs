//! The errors that the command line acts on and that have no code of their own: a node writes them, and the command line reads
//! them, by this one table.

use std::fmt::Display;

use crate::base::wording::Wording;

/// An error that the command line acts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KnownError {
    /// An option or its place is wrong.
    Syntax,
    /// A command has too few or too many arguments.
    WrongArity,
    /// A layout change has to wait for another one.
    ChangeUnderWay,
    /// A node has no backup of the name.
    NoBackup,
    /// A partial restore finds no intact file.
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

    /// The text, without the code `ERR`.
    pub fn text(self, detail: impl Display) -> String {
        self.wording().with(detail)
    }

    /// Which error a node's text is: that of a reply, or that in a status, which has no code.
    pub fn of_text(text: &str) -> Option<KnownError> {
        let text = text.strip_prefix("ERR ").unwrap_or(text);
        let fits = |known: &KnownError| known.wording().detail_of(text).is_some();
        KnownError::ALL.into_iter().find(fits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::core::errors::SYNTAX;

    /// The command line also talks to nodes of 0.2.0, and theirs to these.
    #[test]
    fn the_released_texts_are_written_and_read() {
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
    fn an_error_that_quotes_the_words_is_none_of_them() {
        for text in [
            "ERR there is no node is on its way",
            "/mnt/there is no backup here/a: permission denied",
        ] {
            assert_eq!(KnownError::of_text(text), None, "{text}");
        }
    }
}
