//! The eviction settings.

use crate::id::Db;

/// Which keys are evicted first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictionOrder {
    /// Least recently used.
    Lru,
    /// Least frequently used.
    Lfu,
    /// Least recently modified.
    Lrm,
    /// Nearest expiry time.
    Ttl,
    Random,
}

/// A value of `maxmemory-policy` other than `noeviction`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EvictionPolicy {
    pub order: EvictionOrder,
    /// Whether only keys with a TTL may be evicted.
    pub is_volatile: bool,
}

impl EvictionPolicy {
    /// The policy of this name; `None` for `noeviction`.
    pub fn named(name: &str) -> Option<EvictionPolicy> {
        let (keys, order) = name.split_once('-')?;
        let order = match order {
            "lru" => EvictionOrder::Lru,
            "lfu" => EvictionOrder::Lfu,
            "lrm" => EvictionOrder::Lrm,
            "ttl" => EvictionOrder::Ttl,
            "random" => EvictionOrder::Random,
            _ => return None,
        };
        Some(EvictionPolicy {
            order,
            is_volatile: keys == "volatile",
        })
    }
}

/// The limit on a node's data size, as set by a nonzero `max-data`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MaxData {
    Bytes(u64),
    /// A percentage of the disk's size.
    Percent(u64),
}

impl MaxData {
    /// Parses a data size limit given as a number of bytes or a percentage, such as `80%`. Returns `None` for zero or invalid
    /// text.
    pub fn parse(text: &str) -> Option<MaxData> {
        let positive = |digits: &str| digits.parse::<u64>().ok().filter(|it| *it > 0);
        match text.strip_suffix('%') {
            Some(percent) => positive(percent).map(MaxData::Percent),
            None => positive(text).map(MaxData::Bytes),
        }
    }

    /// Returns the limit in bytes, or `None` for a percentage of a disk that reports no size.
    pub fn on_disk(self, size: u64) -> Option<u64> {
        match self {
            MaxData::Bytes(bytes) => Some(bytes),
            MaxData::Percent(percent) => (size > 0).then_some((size / 100).saturating_mul(percent)),
        }
    }
}

/// A database's entry in `database-max-data`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseRule {
    pub db: Db,
    /// `None` if the database only has a policy of its own.
    pub max_data: Option<MaxData>,
    /// The name of the policy, which replaces `maxmemory-policy` for this database.
    pub policy: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EvictionRules {
    pub policy: Option<EvictionPolicy>,
    pub max_data: Option<MaxData>,
    pub databases: Vec<DatabaseRule>,
    /// `maxmemory-samples`: the number of keys sampled when choosing a key to evict.
    pub samples: u64,
    /// `lfu-log-factor`: the higher it is, the more accesses are needed to increment a key's LFU counter.
    pub log_factor: u64,
    /// `lfu-decay-time`; 0 for no decay.
    pub decay_minutes: u64,
}

impl EvictionRules {
    /// Returns whether any policy or limit is set, so that the size of the data must be monitored.
    pub fn is_on(&self) -> bool {
        self.policy.is_some() || self.max_data.is_some() || !self.databases.is_empty()
    }

    /// Returns whether the keys of some database may be evicted.
    pub fn evicts(&self) -> bool {
        let evicts = |rule: &DatabaseRule| EvictionPolicy::named(&rule.policy).is_some();
        self.policy.is_some() || self.databases.iter().any(evicts)
    }

    pub fn rule_of(&self, db: Db) -> Option<&DatabaseRule> {
        self.databases.iter().find(|rule| rule.db == db)
    }

    pub fn policy_of(&self, db: Db) -> Option<EvictionPolicy> {
        let own = self.rule_of(db);
        own.map_or(self.policy, |rule| EvictionPolicy::named(&rule.policy))
    }

    /// Returns the rules that keep one database within its own limit. They are off if it has none.
    pub fn of_database(&self, db: Db) -> EvictionRules {
        let max_data = self.rule_of(db).and_then(|rule| rule.max_data);
        EvictionRules {
            policy: max_data.and(self.policy_of(db)),
            max_data,
            databases: Vec::new(),
            ..*self
        }
    }
}
