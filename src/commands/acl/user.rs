//! An ACL user: its enabled flag, passwords and permission selectors.

use bytes::Bytes;
use subtle::{Choice, ConstantTimeEq};

use super::needs::Needs;
use super::permitted::is_foreign;
use super::rule::{BadRule, MAX_RULES, RuleError, rules_of};
use super::selector::{Selector, narrower};
use crate::core::credential::PasswordHash;
use crate::core::denial::{Denial, DenialReason};
use crate::{Call, Prefixed, Spec};
use redynamo_base::id::Db;
use redynamo_resp::{Reply, inline};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    enabled: bool,
    sanitizes: bool,
    /// The hashes of the valid passwords; `None` accepts any password (`nopass`).
    passwords: Option<Vec<PasswordHash>>,
    root: Selector,
    selectors: Vec<Selector>,
}

impl User {
    /// Creates a disabled user without permitted commands. `all_channels` comes from `acl-pubsub-default`.
    pub fn new(all_channels: bool) -> User {
        User {
            enabled: false,
            sanitizes: true,
            passwords: Some(Vec::new()),
            root: Selector::new(all_channels),
            selectors: Vec::new(),
        }
    }

    /// Returns the initial state of the user `default`.
    pub fn unrestricted() -> User {
        User {
            enabled: true,
            sanitizes: true,
            passwords: None,
            root: Selector::everything(),
            selectors: Vec::new(),
        }
    }

    /// Returns the user with the given ACL rules applied.
    pub fn with(mut self, words: &[Bytes], all_channels: bool) -> Result<User, BadRule> {
        for rule in rules_of(words)? {
            self.apply(&rule, all_channels)
                .map_err(|why| BadRule::new(&rule, why))?;
        }
        Ok(self)
    }

    /// Replaces all passwords with `password`; `None` sets `nopass`.
    pub fn with_password(self, password: Option<PasswordHash>) -> User {
        User {
            passwords: password.map(|hash| vec![hash]),
            ..self
        }
    }

    /// Returns an unrestricted user with this one's passwords.
    pub fn without_restrictions(&self) -> User {
        User {
            passwords: self.passwords.clone(),
            ..User::unrestricted()
        }
    }

    fn apply(&mut self, rule: &[u8], all_channels: bool) -> Result<(), RuleError> {
        match (&rule.to_ascii_lowercase()[..], rule) {
            (b"", _) => {}
            (b"on", _) => self.enabled = true,
            (b"off", _) => self.enabled = false,
            (b"sanitize-payload", _) => self.sanitizes = true,
            (b"skip-sanitize-payload", _) => self.sanitizes = false,
            (b"nopass", _) => self.passwords = None,
            (b"resetpass", _) => self.passwords = Some(Vec::new()),
            (b"clearselectors", _) => self.selectors.clear(),
            (b"reset", _) => *self = User::new(all_channels),
            (_, [b'>', password @ ..]) => self.add_password(PasswordHash::of(password)),
            (_, [b'#', digits @ ..]) => self.add_password(PasswordHash::parse(digits)?),
            (_, [b'<', password @ ..]) => self.remove_password(PasswordHash::of(password))?,
            (_, [b'!', digits @ ..]) => self.remove_password(PasswordHash::parse(digits)?)?,
            (_, [b'(', inner @ .., b')']) => {
                let rules = inline::split(inner).map_err(|_| RuleError::Syntax)?;
                if rules.len() > MAX_RULES {
                    return Err(RuleError::TooMany);
                }
                let mut selector = Selector::new(all_channels);
                rules.iter().try_for_each(|rule| selector.apply(rule))?;
                self.selectors.push(selector);
            }
            _ => self.root.apply(rule)?,
        }
        let count = self.hashes().len() + self.all().map(Selector::rule_count).sum::<usize>();
        if count > MAX_RULES {
            Err(RuleError::TooMany)
        } else {
            Ok(())
        }
    }

    fn add_password(&mut self, hash: PasswordHash) {
        if !self.hashes().contains(&hash) {
            self.passwords.get_or_insert_default().push(hash);
        }
    }

    fn remove_password(&mut self, hash: PasswordHash) -> Result<(), RuleError> {
        let at = self.hashes().iter().position(|known| *known == hash);
        let at = at.ok_or(RuleError::NoSuchPassword)?;
        self.passwords.get_or_insert_default().remove(at);
        Ok(())
    }

    fn hashes(&self) -> &[PasswordHash] {
        self.passwords.as_deref().unwrap_or_default()
    }

    fn all(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.root).chain(&self.selectors)
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns whether the user has `nopass`.
    pub fn has_no_password(&self) -> bool {
        self.passwords.is_none()
    }

    /// Whether `given` is one of the user's passwords. Compares in constant time.
    pub(crate) fn has_password(&self, given: &PasswordHash) -> bool {
        let found = self.hashes().iter().fold(Choice::from(0), |found, known| {
            found | known.0.ct_eq(&given.0)
        });
        self.has_no_password() | bool::from(found)
    }

    /// Returns whether the user is unrestricted, so that permission checks can be skipped.
    pub(crate) fn may_do_everything(&self) -> bool {
        self.all().any(Selector::is_everything)
    }

    /// Returns whether the user may subscribe to a channel or pattern.
    pub(crate) fn has_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.all()
            .any(|selector| selector.has_channel(name, is_pattern))
    }

    pub(crate) fn has_keys_under(&self, db: Db, prefix: &[u8], rights: u8) -> bool {
        self.all()
            .any(|selector| selector.has_keys_under(db, prefix, rights))
    }

    pub(crate) fn may_apply(&self, command: &Spec, db: Db, key: Option<&[u8]>, rights: u8) -> bool {
        let place = Needs::of(command).map(|needs| needs.place);
        self.all().any(|selector| {
            place.is_some_and(|place| selector.commands.has_whole(place))
                && match key {
                    Some(key) => selector.has_key(db, key, rights),
                    None => selector.has_keys_under(db, b"", rights),
                }
        })
    }

    /// Checks that the user may run `call` in `db`.
    pub fn check(&self, call: &Call, db: Db) -> Result<(), Denial> {
        if Needs::of(call.spec).is_some_and(|needs| self.root.clearly_permits(call, needs, db)) {
            return Ok(());
        }
        self.check_one(call, db)?;
        Prefixed::of(call).map_or(Ok(()), |prefixed| self.check_one(&prefixed.inner, db))
    }

    fn check_one(&self, call: &Call, db: Db) -> Result<(), Denial> {
        let needs = Needs::of(call.spec)
            .ok_or_else(|| Denial::new(DenialReason::Command, call.spec, &[], 0))?;
        let Err(mut nearest) = self.root.check(call, needs, db) else {
            return Ok(());
        };
        for selector in &self.selectors {
            let Err(denial) = selector.check(call, needs, db) else {
                return Ok(());
            };
            nearest = nearest.max(denial);
        }
        Err(nearest)
    }

    /// Returns a user with only the rights and passwords that both users have.
    pub fn intersection(&self, other: &User) -> User {
        fn common<T: Clone + PartialEq>(mine: &[T], theirs: &[T]) -> Vec<T> {
            mine.iter()
                .filter(|item| theirs.contains(item))
                .cloned()
                .collect()
        }
        User {
            enabled: self.enabled && other.enabled,
            sanitizes: self.sanitizes || other.sanitizes,
            passwords: narrower(&self.passwords, &other.passwords, |a, b| common(a, b)),
            root: if self.root == other.root {
                self.root.clone()
            } else {
                self.root.intersection(&other.root)
            },
            selectors: common(&self.selectors, &other.selectors),
        }
    }

    fn flags(&self) -> impl Iterator<Item = &'static str> {
        let state = if self.enabled { "on" } else { "off" };
        let payload = if self.sanitizes {
            "sanitize-payload"
        } else {
            "skip-sanitize-payload"
        };
        let nopass = self.has_no_password().then_some("nopass");
        [state].into_iter().chain(nopass).chain([payload])
    }

    fn login_text(&self) -> Vec<u8> {
        let mut words: Vec<_> = self.flags().map(Vec::from).collect();
        for hash in self.hashes() {
            words.push([b"#", hash.as_bytes()].concat());
        }
        words.join(&b' ')
    }

    /// Returns the user's line for `ACL LIST` and the ACL file.
    pub fn line(&self, name: &[u8]) -> Vec<u8> {
        let mut line = [b"user", name, &self.login_text(), &self.root.text()].join(&b' ');
        for selector in &self.selectors {
            line.extend([b" (", &selector.text()[..], b")"].concat());
        }
        line
    }

    /// Encodes the user for storage and replication: one line of flags and passwords, then one line per selector. Unlike in
    /// [`User::line`], quotes and parentheses are not special, because patterns may contain them.
    ///
    /// A rule that denies a module's category, like `-@topk`, is written `--@topk`. A version that does not know the category
    /// keeps that as it keeps an unknown command, whereas `-@topk` would leave the user without any rights there.
    pub fn encode(&self) -> Bytes {
        let tolerable = |rule: &[u8]| match rule {
            [b'-', name @ ..]
                if name.starts_with(b"@") && (is_foreign(name) || name == b"@search") =>
            {
                [b"-", rule].concat()
            }
            _ => rule.to_vec(),
        };
        let mut lines = vec![self.login_text()];
        for selector in self.all() {
            let text = selector.text();
            let rules: Vec<_> = text.split(|byte| *byte == b' ').map(tolerable).collect();
            lines.push(rules.join(&b' '));
        }
        lines.join(&b'\n').into()
    }

    /// Decodes the output of [`User::encode`], tolerating commands that only a later version knows.
    pub fn decode(text: &[u8]) -> Result<User, RuleError> {
        let mut lines = text
            .split(|byte| *byte == b'\n')
            .map(|line| line.split(|byte| *byte == b' '));
        let mut user = User::new(false);
        for rule in lines.next().into_iter().flatten() {
            user.apply(rule, false)?;
        }
        let mut selectors = lines.map(|rules| {
            let mut selector = Selector::new(false);
            for rule in rules {
                let rule = rule
                    .strip_prefix(b"-")
                    .filter(|rest| rest.starts_with(b"-@"))
                    .unwrap_or(rule);
                match (selector.apply(rule), rule) {
                    // Keep a rule that names an unknown command or category. An unknown `-@category` is an error instead, because
                    // it may be meant to deny commands that this node does know.
                    (Err(RuleError::Unknown), [sign, name @ ..]) if !rule.starts_with(b"-@") => {
                        selector.commands.note(*sign == b'+', name.to_vec());
                    }
                    (applied, _) => applied?,
                }
            }
            Ok(selector)
        });
        user.root = selectors.next().ok_or(RuleError::Syntax)??;
        user.selectors = selectors.collect::<Result<_, _>>()?;
        Ok(user)
    }

    /// The reply to `ACL GETUSER`.
    pub(crate) fn describe(&self) -> Reply {
        let fields = |selector: &Selector| {
            let lists = [
                ("commands", selector.commands.words()),
                ("keys", selector.key_words()),
                ("channels", selector.channel_words()),
            ];
            let databases = selector.database_word().map(|it| ("databases", vec![it]));
            let lists = lists.into_iter().chain(databases);
            lists.map(|(name, words)| (name, Reply::bulk(words.join(&b' '))))
        };
        let flags = Reply::Set(self.flags().map(Reply::bulk_static).collect());
        let hashes = self.hashes().iter().map(|it| Reply::bulk(it.0.to_vec()));
        let selectors = self.selectors.iter().map(|it| Reply::map(fields(it)));
        let mut all = vec![("flags", flags), ("passwords", Reply::array(hashes))];
        all.extend(fields(&self.root));
        all.push(("selectors", Reply::array(selectors)));
        Reply::map(all)
    }
}

impl PasswordHash {
    fn parse(digits: &[u8]) -> Result<PasswordHash, RuleError> {
        let is_hex = |digit: &u8| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
        match digits.try_into() {
            Ok(hash) if digits.iter().all(is_hex) => Ok(PasswordHash(hash)),
            _ => Err(RuleError::Hash),
        }
    }
}
