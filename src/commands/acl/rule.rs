//! Shared parts of ACL rule parsing: Redis' error messages, and the grouping of arguments into rules.

use bytes::Bytes;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the texts say it")]
pub enum RuleError {
    #[error("Syntax error")]
    Syntax,
    #[error("Unknown command or category name in ACL")]
    Unknown,
    #[error("Allowing first-arg of a subcommand is not supported")]
    FirstArgument,
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. Try \
         'resetkeys' to start with an empty list of patterns"
    )]
    AfterAllKeys,
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. Try \
         'resetchannels' to start with an empty list of channels"
    )]
    AfterAllChannels,
    #[error("The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    #[error(
        "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters"
    )]
    Hash,
    #[error("The provided database ID is out of range")]
    Database,
    #[error("Unmatched parenthesis in selector definition")]
    Unmatched,
    #[error("A user may have up to {MAX_RULES} rules")]
    TooMany,
}

/// Maximum number of rules per user. Adding a rule and checking a key both take time linear in this number.
pub(crate) const MAX_RULES: usize = 10_000;

/// An invalid rule. It may contain a password, so it is returned to the client but must not be logged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadRule {
    pub(crate) rule: String,
    pub(crate) why: RuleError,
}

impl BadRule {
    pub(super) fn new(rule: &[u8], why: RuleError) -> BadRule {
        BadRule {
            rule: String::from_utf8_lossy(rule).into_owned(),
            why,
        }
    }

    /// Returns a message that is safe to log: it quotes the rule only for an unknown command or category.
    pub fn cause(&self) -> String {
        match self.why {
            RuleError::Unknown => {
                format!("Error in applying operation '{}': {}", self.rule, self.why)
            }
            why => why.to_string(),
        }
    }
}

/// Returns whether a name or pattern is free of whitespace and NUL bytes.
pub fn is_word(text: &[u8]) -> bool {
    !text
        .iter()
        .any(|byte| matches!(byte, 0 | b' ' | b'\t'..=b'\r'))
}

/// Groups arguments into rules. A selector spans from an argument that begins with `(` to one that ends with `)`.
pub(super) fn rules_of(mut words: &[Bytes]) -> Result<Vec<Vec<u8>>, BadRule> {
    let mut rules = Vec::new();
    while let [first, ..] = words {
        let last = if first.starts_with(b"(") {
            words.iter().position(|word| word.ends_with(b")"))
        } else {
            Some(0)
        };
        let (rule, rest) =
            words.split_at(last.ok_or_else(|| BadRule::new(first, RuleError::Unmatched))? + 1);
        rules.push(rule.join(&b' '));
        words = rest;
    }
    Ok(rules)
}
