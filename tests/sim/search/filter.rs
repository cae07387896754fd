//! What a search may return, worked out without an index: a filter over the values that each key can have had meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::wire::Value;

pub const STALE: &str = "StaleEntry";
pub const MISSING: &str = "MissingEntry";
/// The end of a write whose outcome is unknown. It may take effect at any time, and hides no earlier write.
pub const NEVER: u64 = u64::MAX;

pub const WORDS: [&str; 4] = ["red", "green", "brown", "pink"];
pub const NUMBERS: u8 = 64;
const NEIGHBOURS: usize = 3;

/// Any field may be absent, since concurrent writes under sloppy quorums merge field by field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Document {
    pub is_json: bool,
    pub tag: Option<&'static str>,
    pub word: Option<&'static str>,
    pub number: Option<u8>,
    /// Grows with the distance of its vector from the origin.
    pub place: Option<u8>,
}

/// The values that a key may have. `None` stands for an absent key, or one of another type.
pub type Possible = BTreeSet<Option<Document>>;

#[derive(Debug, Clone, Copy)]
pub enum Filter {
    All,
    Tag(&'static str),
    NotTag(&'static str),
    Word(&'static str),
    TagOrWord(&'static str),
    Between(u8, u8),
}

#[derive(Debug, Clone, Copy)]
pub struct Query {
    pub is_json: bool,
    pub filter: Filter,
    pub is_nearest: bool,
}

pub fn index_name(is_json: bool) -> &'static str {
    if is_json { "json" } else { "hashes" }
}

impl Query {
    pub fn words(self) -> Vec<String> {
        let mut text = match self.filter {
            Filter::All => "*".to_owned(),
            Filter::Tag(tag) => format!("(@tag:{{{tag}}})"),
            Filter::NotTag(tag) => format!("(-@tag:{{{tag}}})"),
            Filter::Word(word) => format!("({word})"),
            Filter::TagOrWord(it) => format!("((@tag:{{{it}}})|(@body:{it}))"),
            Filter::Between(low, high) => format!("(@n:[{low} {high}])"),
        };
        let options = if self.is_nearest {
            text += &format!("=>[KNN {NEIGHBOURS} @v $origin]");
            "NOCONTENT PARAMS 2 origin \0\0\0\0 DIALECT 2"
        } else {
            "RETURN 1 n LIMIT 0 1000 DIALECT 2"
        };
        let start = ["FT.SEARCH", index_name(self.is_json), text.as_str()];
        start
            .into_iter()
            .chain(options.split(' '))
            .map(str::to_owned)
            .collect()
    }

    fn matches(self, document: &Document) -> bool {
        let passes = match self.filter {
            Filter::All => true,
            Filter::Tag(tag) => document.tag == Some(tag),
            Filter::NotTag(tag) => document.tag != Some(tag),
            Filter::Word(word) => document.word == Some(word),
            Filter::TagOrWord(it) => document.tag == Some(it) || document.word == Some(it),
            Filter::Between(low, high) => {
                document.number.is_some_and(|it| (low..=high).contains(&it))
            }
        };
        passes && document.is_json == self.is_json && (!self.is_nearest || document.place.is_some())
    }

    /// Returns what is wrong with a reply. With one possible value for each key, only ties between neighbours are left open.
    pub fn check(self, reply: &Value, keys: &BTreeMap<String, Possible>) -> Vec<String> {
        let (total, hits) = reply.items().split_first().unwrap();
        let hits = Vec::from_iter(hits.chunks(if self.is_nearest { 1 } else { 2 }));
        self.check_hits(total.int(), &hits, keys)
    }

    /// Returns what is wrong with the keys that a `SCAN` for hashes has found.
    pub fn check_scan(found: &[Value], keys: &BTreeMap<String, Possible>) -> Vec<String> {
        let all_hashes = Query {
            is_json: false,
            filter: Filter::All,
            is_nearest: false,
        };
        all_hashes.check_hits(found.len() as i64, &Vec::from_iter(found.chunks(1)), keys)
    }

    fn check_hits(
        self,
        total: i64,
        hits: &[&[Value]],
        keys: &BTreeMap<String, Possible>,
    ) -> Vec<String> {
        let found = BTreeSet::from_iter(hits.iter().map(|hit| hit[0].text()));
        let (mut wrong, mut farthest) = (Vec::new(), None);
        if found.len() != hits.len()
            || total != hits.len() as i64
            || self.is_nearest && hits.len() > NEIGHBOURS
        {
            wrong.push(format!(
                "Miscounted: {self:?} returns {total:?} and {} hits: {found:?}",
                hits.len()
            ));
        }
        for hit in hits {
            let key = hit[0].text();
            let shown = hit.get(1).map(|fields| {
                fields
                    .items()
                    .get(1)
                    .map(|it| it.text().parse::<u8>().unwrap())
            });
            let values = keys.get(&key);
            let fitting =
                values.into_iter().flatten().flatten().filter(|it| {
                    self.matches(it) && shown.is_none_or(|number| number == it.number)
                });
            match fitting.map(|it| it.place).min() {
                Some(place) => farthest = farthest.max(place),
                None => wrong.push(format!(
                    "{STALE}: {self:?} finds {key} with {shown:?}, but it is one of {values:?}"
                )),
            }
        }
        let is_full = self.is_nearest && found.len() >= NEIGHBOURS;
        let is_due = |it: Document| self.matches(&it) && (!is_full || it.place < farthest);
        for (key, values) in keys {
            if !found.contains(key) && values.iter().all(|it| it.is_some_and(is_due)) {
                wrong.push(format!(
                    "{MISSING}: {self:?} finds {found:?}, but {key} is one of {values:?}"
                ));
            }
        }
        wrong
    }
}

#[derive(Clone)]
pub enum Effect {
    Put(Option<Document>),
    RemoveTag,
    TakeFrom(String),
}

struct Write {
    during: Range<u64>,
    effect: Effect,
    results: Possible,
}

/// The writes that may have taken effect, by key.
pub struct Writes(BTreeMap<String, Vec<Write>>);

impl Writes {
    /// All keys are absent at moment 0.
    pub fn of(keys: impl Iterator<Item = String>) -> Writes {
        let mut writes = Writes(BTreeMap::new());
        keys.for_each(|key| writes.add(key, 0..0, Effect::Put(None)));
        writes
    }

    pub fn add(&mut self, key: String, during: Range<u64>, effect: Effect) {
        let results = Possible::new();
        self.0.entry(key).or_default().push(Write {
            during,
            effect,
            results,
        });
    }

    /// Works out what each write can have left. That may depend on writes that overlap it, so it repeats until nothing changes.
    pub fn resolve(&mut self) {
        let (keys, mut has_changed) = (Vec::from_iter(self.0.keys().cloned()), true);
        while std::mem::take(&mut has_changed) {
            for key in &keys {
                let all = Vec::from_iter(self.0[key].iter().map(|it| self.results_of(key, it)));
                for (write, results) in self.0.get_mut(key).unwrap().iter_mut().zip(all) {
                    has_changed |= write.results != results;
                    write.results = results;
                }
            }
        }
    }

    fn results_of(&self, key: &str, write: &Write) -> Possible {
        match &write.effect {
            Effect::Put(value) => Possible::from([*value]),
            Effect::TakeFrom(source) => self.values_of(source, &write.during),
            Effect::RemoveTag => {
                let before = self.values_of(key, &write.during).into_iter();
                before
                    .map(|value| value.map(|it| Document { tag: None, ..it }))
                    .collect()
            }
        }
    }

    /// A write is hidden only by one that was sent after its reply, and acknowledged before `during`.
    fn values_of(&self, key: &str, during: &Range<u64>) -> Possible {
        let writes = &self.0[key];
        let acknowledged = writes.iter().filter(|it| it.during.end < during.start);
        let last_sent = acknowledged.map(|it| it.during.start).max().unwrap();
        let visible = writes
            .iter()
            .filter(|it| it.during.start < during.end && it.during.end >= last_sent);
        visible.flat_map(|it| it.results.iter().copied()).collect()
    }

    pub fn values(&self, during: &Range<u64>) -> BTreeMap<String, Possible> {
        self.0
            .keys()
            .map(|key| (key.clone(), self.values_of(key, during)))
            .collect()
    }
}
