//! Templates of messages that another process has to parse.
//!
//! Some errors cross the network only as text. The sender formats and the receiver parses them with one [`Wording`] template, so
//! the two cannot diverge.

use std::fmt::Display;

/// A message template with at most one `{}` placeholder.
#[derive(Debug, Clone, Copy)]
pub struct Wording(pub &'static str);

impl Wording {
    /// Returns the message with `detail` substituted for its `{}`, if it has one.
    pub fn with(self, detail: impl Display) -> String {
        match self.0.split_once("{}") {
            Some((before, after)) => format!("{before}{detail}{after}"),
            None => self.0.to_owned(),
        }
    }

    /// Returns the part of `text` that fills this template's `{}` placeholder, or an empty string if there is no placeholder.
    /// Returns `None` if `text` does not match the template.
    pub fn detail_of(self, text: &str) -> Option<&str> {
        match self.0.split_once("{}") {
            Some((before, after)) => text.strip_prefix(before)?.strip_suffix(after),
            None => (text == self.0).then_some(""),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_template_matches_only_the_complete_text() {
        let open = Wording("node {} is down");
        assert_eq!(open.detail_of(&open.with("{}")), Some("{}"));
        for other in ["node is down", "no node a is down", "node a is down now"] {
            assert_eq!(open.detail_of(other), None, "{other}");
        }
        let fixed = Wording("stopping");
        assert_eq!(fixed.detail_of(&fixed.with("unused")), Some(""));
        assert_eq!(fixed.detail_of("stopping soon"), None);
    }
}
