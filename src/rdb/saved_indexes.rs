//! Turns the record in which Redis' search module saves its index definitions into `FT.CREATE` commands.
//!
//! | Encoding | Since | Change |
//! |---|---|---|
//! | 18 | RediSearch 2.2 | a field has a path besides its name |
//! | 20 | 2.4 | a vector field states its size in bytes |
//! | 21 | 2.6 | a vector field may have several values |
//! | 22, 23 | 2.8 | a graph is wrapped in a tiered index; a shape has a coordinate system |
//! | 24 | Redis 8.0 | `INDEXALL` |
//! | 25 | 8.2 | `SVS-VAMANA` and `EPSILON`; no capacities |
//! | 27 | 8.10 | `RERANK` of `HNSW` |

use bytes::Bytes;

use super::ModuleField;

pub const SEARCH_MODULE: &str = "ft_index0";

// The types of fields.
pub const TEXT: u64 = 1;
pub const NUMERIC: u64 = 2;
pub const GEO: u64 = 4;
pub const TAG: u64 = 8;
pub const VECTOR: u64 = 16;
const GEOSHAPE: u64 = 32;

// The flags of an index.
pub const HAS_STOP_WORDS: u64 = 0x8;
pub const MANY_TEXT_FIELDS: u64 = 0x80;
const HAS_SYNONYMS: u64 = 0x100;
const TEMPORARY: u64 = 0x200;
/// Options with the flags that they clear.
pub const SAVINGS: [(&str, u64); 4] = [
    ("NOFREQS", 0x10),
    ("NOFIELDS", 0x2),
    ("NOOFFSETS", 0x41),
    ("NOHL", 0x40),
];

const PHONETIC: u64 = 0x8;
/// The options of a field, in an order that Redis accepts, with their flags and the types that have them.
pub const FIELD_OPTIONS: [(&str, u64, u64); 7] = [
    ("NOSTEM", 0x2, TEXT),
    ("WITHSUFFIXTRIE", 0x40, TEXT | TAG),
    ("INDEXEMPTY", 0x100, TEXT | TAG),
    ("INDEXMISSING", 0x200, !0),
    ("SORTABLE", 0x1, !VECTOR),
    ("UNF", 0x20, !VECTOR),
    ("NOINDEX", 0x4, !VECTOR),
];

// The algorithms of vector fields.
pub const FLAT: u64 = 0;
pub const HNSW: u64 = 1;
const TIERED: u64 = 2;
const VAMANA: u64 = 3;

// These are saved as their positions.
pub const SAVED_COMPONENTS: &[&str] =
    &["FLOAT32", "FLOAT64", "BFLOAT16", "FLOAT16", "INT8", "UINT8"];
pub const SAVED_METRICS: &[&str] = &["L2", "IP", "COSINE"];
pub const SAVED_LANGUAGES: &[&str] = &[
    "english",
    "arabic",
    "basque",
    "catalan",
    "chinese",
    "danish",
    "dutch",
    "finnish",
    "french",
    "german",
    "greek",
    "hindi",
    "hungarian",
    "italian",
    "indonesian",
    "irish",
    "lithuanian",
    "nepali",
    "norwegian",
    "portuguese",
    "romanian",
    "russian",
    "spanish",
    "swedish",
    "tamil",
    "turkish",
    "armenian",
    "serbian",
    "yiddish",
    "tagalog",
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedIndex {
    pub name: Bytes,
    /// The arguments of `FT.CREATE` after the name.
    pub arguments: Vec<Bytes>,
    pub aliases: Vec<Bytes>,
    pub has_synonyms: bool,
}

/// Returns the indexes of a record, and describes the rest of it if that cannot be read.
pub fn read_indexes(fields: &[ModuleField], version: u64) -> (Vec<SavedIndex>, Option<String>) {
    let mut reader = SavedIndexReader {
        fields: fields.iter(),
        version,
        words: Vec::new(),
    };
    let unread = format!("data of the module {SEARCH_MODULE}");
    let mut indexes = Vec::new();
    for later in (0..reader.integer().unwrap_or(0)).rev() {
        let name = reader.text().unwrap_or_default();
        let Some(index) = reader.index(name.clone()) else {
            // An index does not state its length, so the next one cannot be found.
            let name = name.escape_ascii();
            return (
                indexes,
                Some(format!("{unread}: the index {name} and {later} more")),
            );
        };
        indexes.push(index);
    }
    (indexes, reader.fields.next().map(|_| unread))
}

struct SavedIndexReader<'a> {
    fields: std::slice::Iter<'a, ModuleField>,
    version: u64,
    /// The arguments read so far.
    words: Vec<Bytes>,
}

impl SavedIndexReader<'_> {
    fn integer(&mut self) -> Option<u64> {
        match self.fields.next()? {
            ModuleField::Integer(value) => Some(*value),
            _ => None,
        }
    }

    fn double(&mut self) -> Option<f64> {
        match self.fields.next()? {
            ModuleField::Double(value) => Some(*value),
            _ => None,
        }
    }

    /// Reads a string without the zero byte that ends most of them.
    fn text(&mut self) -> Option<Bytes> {
        match self.fields.next()? {
            ModuleField::Text(text) => {
                Some(text.slice(..text.len() - usize::from(text.ends_with(b"\0"))))
            }
            _ => None,
        }
    }

    fn texts(&mut self) -> Option<Vec<Bytes>> {
        (0..self.integer()?).map(|_| self.text()).collect()
    }

    fn skip_integer_if(&mut self, is_present: bool) -> Option<()> {
        if is_present {
            self.integer()?;
        }
        Some(())
    }

    fn add_if(&mut self, is_set: bool, words: &[&'static str]) {
        if is_set {
            self.words.extend(words.iter().copied().map(Bytes::from));
        }
    }

    /// Adds an option whose value `read` reads.
    fn add_number<T: ToString>(
        &mut self,
        option: &'static str,
        read: fn(&mut Self) -> Option<T>,
    ) -> Option<()> {
        let value = read(self)?.to_string();
        self.words.extend([Bytes::from(option), value.into()]);
        Some(())
    }

    fn add_choice(&mut self, option: &'static str, names: &[&'static str]) -> Option<()> {
        let name = names.get(self.integer()? as usize).copied();
        self.words
            .extend([option, name.unwrap_or("unknown")].map(Bytes::from));
        Some(())
    }

    fn add_list(&mut self, option: &'static str, list: Vec<Bytes>) {
        self.words
            .extend([Bytes::from(option), list.len().to_string().into()]);
        self.words.extend(list);
    }

    /// Ignores `SKIPINITIALSCAN`, because Redis too indexes all keys of a snapshot.
    fn index(&mut self, name: Bytes) -> Option<SavedIndex> {
        let flags = self.integer()?;
        self.words.push("SCHEMA".into());
        (0..self.integer()?).try_for_each(|_| self.field())?;
        let schema = std::mem::take(&mut self.words);
        self.key_options()?;
        if flags & HAS_STOP_WORDS != 0 {
            let words = self.texts()?;
            self.add_list("STOPWORDS", words);
        }
        let synonyms = if flags & HAS_SYNONYMS == 0 {
            0
        } else {
            self.integer()?
        };
        for _ in 0..synonyms {
            let _word_and_groups = (self.text()?, self.texts()?);
        }
        let seconds = self.integer()? / 1000;
        if flags & TEMPORARY != 0 {
            self.words
                .extend([Bytes::from("TEMPORARY"), seconds.to_string().into()]);
        }
        let mut explained = flags;
        for (option, bits) in SAVINGS {
            if explained & bits == 0 {
                self.words.push(option.into());
                explained |= bits;
            }
        }
        self.add_if(flags & MANY_TEXT_FIELDS != 0, &["MAXTEXTFIELDS"]);
        Some(SavedIndex {
            name,
            arguments: [std::mem::take(&mut self.words), schema].concat(),
            aliases: self.texts()?,
            has_synonyms: synonyms > 0,
        })
    }

    fn key_options(&mut self) -> Option<()> {
        let (kind, prefixes) = (self.text()?, self.texts()?);
        self.words.extend([Bytes::from("ON"), kind]);
        self.add_list("PREFIX", prefixes);
        for option in ["FILTER", "LANGUAGE_FIELD", "SCORE_FIELD", "PAYLOAD_FIELD"] {
            if self.integer()? != 0 {
                let value = self.text()?;
                self.words.extend([Bytes::from(option), value]);
            }
        }
        self.add_number("SCORE", Self::double)?;
        self.add_choice("LANGUAGE", SAVED_LANGUAGES)?;
        self.skip_integer_if(self.version >= 24)
    }

    fn field(&mut self) -> Option<()> {
        let name = self.text()?;
        if self.version >= 18 && self.integer()? != 0 {
            let path = self.text()?;
            self.words.extend([path, "AS".into()]);
        }
        self.words.push(name);
        let (kind, flags, _sort_column) = (self.integer()?, self.integer()?, self.integer()?);
        match kind {
            TEXT => {
                let _text_number = self.integer()?;
                self.words.push("TEXT".into());
                self.add_number("WEIGHT", Self::double)?;
                self.add_if(flags & PHONETIC != 0, &["PHONETIC", "dm:en"]);
            }
            TAG => {
                let (tag_flags, separator) = (self.integer()?, self.text()?);
                self.words.push("TAG".into());
                if !separator.is_empty() {
                    self.words.extend([Bytes::from("SEPARATOR"), separator]);
                }
                self.add_if(tag_flags & 1 != 0, &["CASESENSITIVE"]);
            }
            NUMERIC => self.words.push("NUMERIC".into()),
            GEO => self.words.push("GEO".into()),
            VECTOR => self.vector()?,
            GEOSHAPE => {
                self.words.push("GEOSHAPE".into());
                self.skip_integer_if(self.version >= 23)?;
            }
            _ => return None,
        }
        for (option, bit, _) in FIELD_OPTIONS {
            self.add_if(flags & bit != 0, &[option]);
        }
        Some(())
    }

    fn vector(&mut self) -> Option<()> {
        self.words.push("VECTOR".into());
        let (start, has_capacities) = (self.words.len(), self.version < 25);
        self.skip_integer_if(self.version >= 20)?;
        let mut algorithm = self.integer()?;
        let is_tiered = algorithm == TIERED;
        if is_tiered {
            algorithm = self.integer()?;
            let _threshold = self.integer()?;
        }
        self.add_choice("TYPE", SAVED_COMPONENTS)?;
        self.add_number("DIM", Self::integer)?;
        self.add_choice("DISTANCE_METRIC", SAVED_METRICS)?;
        self.skip_integer_if(self.version >= 21)?;
        self.skip_integer_if(has_capacities)?;
        let name = match algorithm {
            FLAT => {
                self.skip_integer_if(has_capacities)?;
                "FLAT"
            }
            HNSW => {
                for option in ["M", "EF_CONSTRUCTION", "EF_RUNTIME"] {
                    self.add_number(option, Self::integer)?;
                }
                "HNSW"
            }
            VAMANA => {
                let _compression = self.integer()?;
                self.add_number("GRAPH_MAX_DEGREE", Self::integer)?;
                self.add_number("CONSTRUCTION_WINDOW_SIZE", Self::integer)?;
                let _reduction_and_search_window = (self.integer()?, self.integer()?);
                "SVS-VAMANA"
            }
            _ => return None,
        };
        if algorithm != FLAT && self.version >= 25 {
            let _epsilon = self.double()?;
        }
        self.skip_integer_if(is_tiered && algorithm == HNSW && self.version >= 27)?;
        let parameters = self.words.split_off(start);
        self.add_list(name, parameters);
        Some(())
    }
}
