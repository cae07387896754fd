//! The data types of keys, and the tags of their rows. The numbers are stored on disk, so they must never change.

/// The data type of a key, as `TYPE` reports it. If a key has several types concurrently, ordinary commands use the greatest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Kind {
    /// A string or counter, stored in the key's head row.
    Text = 0,
    /// Stored as one row per field.
    Hash = 1,
    /// Stored as one row per member.
    Set = 2,
    /// Stored as one row per member, with an index by score.
    Zset = 3,
    /// Stored as one row per element, ordered by position.
    List = 4,
    /// Stored as one row per entry, with metadata rows for the last id and the consumer groups.
    Stream = 5,
    /// Stored as one row per value of the JSON document. The numbers 6 and 7 are taken by row [`RowTag`]s.
    Json = 8,
    /// Stored as rows for the Bloom filter's layers and for blocks of their bits.
    Bloom = 9,
}

/// The type of a row, stored as the byte between key and element name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowTag(u8);

/// The role of a row in its collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowRole {
    /// The key's main row.
    Head,
    /// An element, which counts towards the collection's length.
    Element,
    /// Replicated metadata of the collection. It does not count as an element, but keeps the key in existence.
    Side,
    /// A local index derived from the elements. It is never replicated, digested or merged.
    Index,
}

/// The tag bit that marks an index row.
const INDEX: u8 = 0x80;

impl Kind {
    /// Every kind of collection.
    pub const COLLECTIONS: [Kind; 7] = [
        Kind::Hash,
        Kind::Set,
        Kind::Zset,
        Kind::List,
        Kind::Stream,
        Kind::Json,
        Kind::Bloom,
    ];

    /// Returns the name that `TYPE` reports.
    pub const fn name(self) -> &'static str {
        match self {
            Kind::Text => "string",
            Kind::Hash => "hash",
            Kind::Set => "set",
            Kind::Zset => "zset",
            Kind::List => "list",
            Kind::Stream => "stream",
            Kind::Json => "ReJSON-RL",
            Kind::Bloom => "MBbloom--",
        }
    }

    /// Looks up a type by its name, ignoring case.
    pub fn named(name: &[u8]) -> Option<Kind> {
        let mut all = [Kind::Text].into_iter().chain(Kind::COLLECTIONS);
        all.find(|kind| kind.name().as_bytes().eq_ignore_ascii_case(name))
    }

    #[inline]
    pub fn of_number(number: u8) -> Option<Kind> {
        [Kind::Text]
            .into_iter()
            .chain(Kind::COLLECTIONS)
            .find(|kind| *kind as u8 == number)
    }

    /// Returns the row tag of this type's elements.
    pub const fn tag(self) -> RowTag {
        RowTag(self as u8)
    }
}

impl RowTag {
    pub const HEAD: RowTag = RowTag(0);
    /// A stream's metadata: its last id and consumer groups.
    pub const STREAM_SIDE: RowTag = RowTag(6);
    /// The index of hash fields by expiry time.
    pub const HASH_ENDS: RowTag = RowTag(INDEX | Kind::Hash as u8);
    /// The index of sorted set members by score.
    pub const ZSET_INDEX: RowTag = RowTag(INDEX | Kind::Zset as u8);
    /// The index of a stream's pending entries by consumer.
    pub const STREAM_PENDING: RowTag = RowTag(INDEX | Kind::Stream as u8);
    /// The tag of counter tombstones for elements of any collection type. They record which increments by other nodes an
    /// element's removal has cancelled.
    pub const SEEN: RowTag = RowTag(INDEX | 7);

    /// Returns the tag for `byte`, or `None` if it is unknown.
    #[inline]
    pub fn of(byte: u8) -> Option<RowTag> {
        Some(RowTag(byte)).filter(|tag| tag.kind().is_some())
    }

    pub const fn byte(self) -> u8 {
        self.0
    }

    /// Returns the data type of the rows with this tag.
    #[inline]
    pub fn kind(self) -> Option<Kind> {
        match self {
            RowTag::STREAM_SIDE | RowTag::STREAM_PENDING => Some(Kind::Stream),
            RowTag::HASH_ENDS | RowTag::SEEN => Some(Kind::Hash),
            RowTag::ZSET_INDEX => Some(Kind::Zset),
            RowTag(number) => Kind::of_number(number),
        }
    }

    /// The row's role within its key.
    pub fn role(self) -> RowRole {
        match self {
            RowTag::HEAD => RowRole::Head,
            RowTag::STREAM_SIDE => RowRole::Side,
            RowTag(byte) if byte & INDEX != 0 => RowRole::Index,
            _ => RowRole::Element,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_type_numbers_and_names_are_stable() {
        let all = [
            (0, "string"),
            (1, "hash"),
            (2, "set"),
            (3, "zset"),
            (4, "list"),
            (5, "stream"),
            (8, "ReJSON-RL"),
            (9, "MBbloom--"),
        ];
        for (number, name) in all {
            let kind = Kind::of_number(number).unwrap();
            assert_eq!(
                (kind.name(), kind.tag().byte(), kind.tag().kind()),
                (name, number, Some(kind))
            );
            assert_eq!(Kind::named(name.to_uppercase().as_bytes()), Some(kind));
        }
        assert_eq!((Kind::of_number(6), Kind::named(b"sets")), (None, None));
        assert_eq!(
            (RowTag::STREAM_SIDE.byte(), RowTag::ZSET_INDEX.byte()),
            (6, 0x83)
        );
    }

    #[test]
    fn a_row_tag_determines_data_type_and_role() {
        let roles = |byte| RowTag::of(byte).map(|tag| (tag.kind().unwrap(), tag.role()));
        assert_eq!(roles(0), Some((Kind::Text, RowRole::Head)));
        assert_eq!(roles(2), Some((Kind::Set, RowRole::Element)));
        assert_eq!(roles(6), Some((Kind::Stream, RowRole::Side)));
        assert_eq!(roles(0x83), Some((Kind::Zset, RowRole::Index)));
        assert_eq!(roles(0x85), Some((Kind::Stream, RowRole::Index)));
        assert_eq!((roles(7), roles(0x82), roles(0xff)), (None, None, None));
    }
}
