//! What the parsers of rules share: their errors, in Redis' words, and how rules are cut into words.

use bytes::Bytes;

/// Why a rule is refused.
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

/// Most rules of one user. Each is compared with those before it when it is added, and may be with every key.
pub const MAX_RULES: usize = 10_000;

/// A rule that is refused. The rule may hold a password: it is for the client that sent it, and for no log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadRule {
    /// As it was given.
    pub rule: String,
    /// What is wrong with it.
    pub why: RuleError,
}

impl BadRule {
    pub(super) fn new(rule: &[u8], why: RuleError) -> BadRule {
        BadRule {
            rule: String::from_utf8_lossy(rule).into_owned(),
            why,
        }
    }

    /// The cause for a log: it names the rule only if that is about a command.
    pub fn cause(&self) -> String {
        match self.why {
            RuleError::Unknown => {
                format!("Error in applying operation '{}': {}", self.rule, self.why)
            }
            why => why.to_string(),
        }
    }
}

/// Whether a name or a pattern can stand as one word in a line.
pub fn is_word(text: &[u8]) -> bool {
    !text
        .iter()
        .any(|byte| matches!(byte, 0 | b' ' | b'\t'..=b'\r'))
}

/// The rules that `words` make: a selector reaches from a word that begins with `(` to one that ends with `)`.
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
