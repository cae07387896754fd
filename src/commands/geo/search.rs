//! `GEOSEARCH` and the older `GEORADIUS` commands.

use bytes::Bytes;

use super::hash::{Point, SearchShape, Tile};
use super::polygon::Polygon;
use super::{coordinates, distance, point, unit};
use crate::core::call::{Call, Cursor};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::zset::{RankWindow, Scored, place_at, replace, score};
use redynamo_base::kind::{Kind, RowTag};
use redynamo_base::num::parse_f64;
use redynamo_base::sort::IndirectSort;
use redynamo_model::key_reader::{CollectionInfo, PAGE_ROWS};
use redynamo_model::score::to_sort_key;
use redynamo_model::{Draft, Fault, KeyReader, View};
use redynamo_resp::Reply;

/// Returns the positions of the source and destination keys of `GEORADIUS` and `GEORADIUSBYMEMBER`.
pub(crate) fn keys_of_radius(args: &[Bytes]) -> Vec<usize> {
    let (mut target, mut at) = (None, 5);
    while at + 1 < args.len() {
        if args[at].eq_ignore_ascii_case(b"STORE") || args[at].eq_ignore_ascii_case(b"STOREDIST") {
            at += 1;
            target = Some(at);
        }
        at += 1;
    }
    [1].into_iter().chain(target).collect()
}

struct Found {
    scored: Scored,
    point: Point,
    /// Distance from the centre, in metres.
    far: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    Nearest,
    Farthest,
}

/// The parsed options of a geo search. Each command supports a subset.
#[derive(Default)]
struct Asked {
    middle: Option<Point>,
    /// Whether the search centre is given as a member of the sorted set. If the key is absent, the centre has no coordinates.
    around_member: bool,
    shape: Option<SearchShape>,
    polygon: Option<Polygon>,
    /// Metres per requested distance unit.
    metres: f64,
    order: Option<Order>,
    count: u64,
    any: bool,
    with_coordinates: bool,
    with_distance: bool,
    with_hash: bool,
    target: Option<Bytes>,
    store_distance: bool,
}

/// The argument syntax of a geo search command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    /// The syntax of `GEOSEARCH` and `GEOSEARCHSTORE`.
    Search,
    /// GEORADIUS, GEORADIUS_RO.
    Radius,
    /// GEORADIUSBYMEMBER, GEORADIUSBYMEMBER_RO.
    ByMember,
}

/// The sorted set being searched.
struct Source<'a> {
    key: &'a Bytes,
    held: Option<CollectionInfo>,
}

impl Source<'_> {
    /// Returns a member's location, or `None` if the key does not exist.
    fn point(
        &self,
        reader: &mut impl KeyReader,
        member: &Bytes,
    ) -> Result<Option<Point>, CommandError> {
        if self.held.is_none() {
            return Ok(None);
        }
        let score = score(reader, self.key, self.held, member)?;
        Ok(Some(Point::of_score(
            score.ok_or("ERR could not decode requested zset member")?,
        )))
    }
}

impl Asked {
    fn parse<'a>(
        call: &Call<'a>,
        reader: &mut impl KeyReader,
    ) -> Result<(Asked, Source<'a>), CommandError> {
        let (form, stores) = match call.spec.name {
            "GEOSEARCH" => (Form::Search, false),
            "GEOSEARCHSTORE" => (Form::Search, true),
            "GEORADIUS" | "GEORADIUS_RO" => (Form::Radius, false),
            _ => (Form::ByMember, false),
        };
        let at = if stores { 2 } else { 1 };
        let key = call.arg(at);
        let source = Source {
            key,
            held: reader.open_collection(key, Kind::Zset)?,
        };
        let mut asked = Asked {
            metres: 1.0,
            target: stores.then(|| call.arg(1).clone()),
            ..Asked::default()
        };
        let mut rest = call.cursor(at + 1);
        match form {
            Form::Search => {}
            Form::Radius => {
                asked.middle = Some(point(&mut rest)?);
                asked.circle(&mut rest)?;
            }
            Form::ByMember => {
                asked.middle = source.point(reader, rest.expect()?)?;
                // As in Redis, the radius and unit are not validated if the key does not exist.
                match source.held {
                    Some(_) => asked.circle(&mut rest)?,
                    None => {
                        rest.expect()?;
                        rest.expect()?;
                    }
                }
            }
        }
        while !rest.rest().is_empty() {
            let taken = asked.take_common(&mut rest)?
                || match form {
                    Form::Search => asked.take_search(&mut rest, reader, &source, stores)?,
                    _ => !call.spec.name.ends_with("_RO") && asked.take_target(&mut rest)?,
                };
            if !taken {
                return Err(SYNTAX.into());
            }
        }
        asked.check(call, form)?;
        Ok((asked, source))
    }

    fn take_common(&mut self, rest: &mut Cursor) -> Result<bool, CommandError> {
        if rest.take("WITHDIST") {
            self.with_distance = true;
        } else if rest.take("WITHHASH") {
            self.with_hash = true;
        } else if rest.take("WITHCOORD") {
            self.with_coordinates = true;
        } else if rest.take("ANY") {
            self.any = true;
        } else if rest.take("ASC") {
            self.order = Some(Order::Nearest);
        } else if rest.take("DESC") {
            self.order = Some(Order::Farthest);
        } else if rest.rest().len() > 1 && rest.take("COUNT") {
            self.count = rest.expect_above_zero()?.ok_or("ERR COUNT must be > 0")?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn take_search(
        &mut self,
        rest: &mut Cursor,
        reader: &mut impl KeyReader,
        source: &Source,
        stores: bool,
    ) -> Result<bool, CommandError> {
        let left = rest.rest().len();
        let from_point = self.middle.is_some() && !self.around_member;
        let is_blank = !from_point && !self.around_member && self.shape.is_none();
        if stores && rest.take("STOREDIST") {
            self.store_distance = true;
        } else if left > 2 && (is_blank || self.polygon.is_some()) && rest.take("BYPOLYGON") {
            self.take_polygon(rest)?;
        } else if self.polygon.is_some() {
            return Ok(false);
        } else if left > 1 && !from_point && rest.take("FROMMEMBER") {
            self.middle = source.point(reader, rest.expect()?)?;
            self.around_member = true;
        } else if left > 2 && !self.around_member && rest.take("FROMLONLAT") {
            self.middle = Some(point(rest)?);
        } else if left > 2
            && !matches!(self.shape, Some(SearchShape::Rectangle(..)))
            && rest.take("BYRADIUS")
        {
            self.circle(rest)?;
        } else if left > 3
            && !matches!(self.shape, Some(SearchShape::Circle(_)))
            && rest.take("BYBOX")
        {
            self.rectangle(rest)?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn take_target(&mut self, rest: &mut Cursor) -> Result<bool, CommandError> {
        if rest.rest().len() < 2 {
            return Ok(false);
        }
        let Some(word) = rest.take_any(&["STORE", "STOREDIST"]) else {
            return Ok(false);
        };
        self.store_distance = word == "STOREDIST";
        self.target = Some(rest.expect()?.clone());
        Ok(true)
    }

    fn take_polygon(&mut self, rest: &mut Cursor) -> Result<(), CommandError> {
        let count = rest.expect_int().ok().and_then(|it| i32::try_from(it).ok());
        let count = count.ok_or("ERR invalid number of vertices")?;
        if count < 3 || count as usize > rest.rest().len() / 2 {
            return Err("ERR GEOSEARCH BYPOLYGON must have at least 3 vertices".into());
        }
        let polygon = Polygon((0..count).map(|_| point(rest)).collect::<Result<_, _>>()?);
        self.middle = Some(polygon.centre());
        self.shape = Some(SearchShape::Bounds(polygon.bounds()));
        self.polygon = Some(polygon);
        Ok(())
    }

    fn circle(&mut self, rest: &mut Cursor) -> Result<(), CommandError> {
        let radius = parse_f64(rest.expect()?).ok_or("ERR need numeric radius")?;
        if radius < 0.0 {
            return Err("ERR radius cannot be negative".into());
        }
        self.metres = unit(rest.expect()?)?;
        self.shape = Some(SearchShape::Circle(radius * self.metres));
        Ok(())
    }

    fn rectangle(&mut self, rest: &mut Cursor) -> Result<(), CommandError> {
        let width = parse_f64(rest.expect()?).ok_or("ERR need numeric width")?;
        let height = parse_f64(rest.expect()?).ok_or("ERR need numeric height")?;
        if width < 0.0 || height < 0.0 {
            return Err("ERR height or width cannot be negative".into());
        }
        self.metres = unit(rest.expect()?)?;
        self.shape = Some(SearchShape::Rectangle(
            width * self.metres,
            height * self.metres,
        ));
        Ok(())
    }

    fn check(&self, call: &Call, form: Form) -> Result<(), CommandError> {
        let is_search = form == Form::Search;
        if self.target.is_some() && (self.with_distance || self.with_hash || self.with_coordinates)
        {
            let what = if is_search {
                "GEOSEARCHSTORE"
            } else {
                "STORE option in GEORADIUS"
            };
            return Err(format!(
                "ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            )
            .into());
        }
        let missing = |options: &str| {
            let name = String::from_utf8_lossy(call.arg(0));
            format!("ERR exactly one of {options} can be specified for {name}").into()
        };
        if is_search && self.middle.is_none() && !self.around_member {
            return Err(missing("FROMMEMBER or FROMLONLAT"));
        }
        if is_search && self.shape.is_none() {
            return Err(missing("BYRADIUS and BYBOX"));
        }
        if self.any && self.count == 0 {
            return Err("ERR the ANY argument requires COUNT argument".into());
        }
        Ok(())
    }

    /// Returns the matching locations in the requested order.
    fn find(&self, reader: &mut impl KeyReader, source: Source) -> Result<Vec<Found>, Fault> {
        let (Some(held), Some(middle), Some(shape)) = (source.held, self.middle, self.shape) else {
            return Ok(Vec::new());
        };
        let most = if self.any {
            self.count as usize
        } else {
            usize::MAX
        };
        let mut found = Vec::new();
        for tile in shape.tiles(middle) {
            if found.len() >= most {
                break;
            }
            find_in(reader, source.key, held, tile, &mut found, most, |point| {
                let is_inside = self.polygon.as_ref().is_none_or(|it| it.contains(point));
                shape.distance(middle, point).filter(|_| is_inside)
            })?;
        }
        // `COUNT` without `ANY` sorts nearest first by default.
        let order = self
            .order
            .or((self.count > 0 && !self.any).then_some(Order::Nearest));
        match order {
            Some(Order::Nearest) => {
                found.sort_indirect_by(|one, other| one.far.total_cmp(&other.far))
            }
            Some(Order::Farthest) => {
                found.sort_indirect_by(|one, other| other.far.total_cmp(&one.far))
            }
            None => {}
        }
        if self.count > 0 {
            found.truncate(usize::try_from(self.count).unwrap_or(usize::MAX));
        }
        Ok(found)
    }

    fn show(&self, found: Found) -> Reply {
        let Scored { member, score } = found.scored;
        if !(self.with_distance || self.with_hash || self.with_coordinates) {
            return Reply::Bulk(member);
        }
        let parts = [
            Some(Reply::Bulk(member)),
            self.with_distance
                .then(|| distance(found.far / self.metres)),
            self.with_hash.then_some(Reply::Int(score as i64)),
            self.with_coordinates.then(|| coordinates(found.point)),
        ];
        Reply::array(parts.into_iter().flatten())
    }

    /// Converts the results to members of the destination sorted set.
    fn stored(&self, found: Vec<Found>) -> Vec<Scored> {
        let stored = |mut found: Found| {
            if self.store_distance {
                found.scored.score = found.far / self.metres;
            }
            found.scored
        };
        found.into_iter().map(stored).collect()
    }
}

/// Appends the members in one geohash cell to `found`, up to `most` in total. `distance` returns `None` to exclude a point.
fn find_in(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: CollectionInfo,
    tile: Tile,
    found: &mut Vec<Found>,
    most: usize,
    distance: impl Fn(Point) -> Option<f64>,
) -> Result<(), Fault> {
    let (from, to) = tile.scores();
    let to = place_at(to_sort_key(to), b"");
    let mut from = place_at(to_sort_key(from), b"");
    loop {
        let window = RankWindow {
            from: from.clone(),
            to: Some(to.clone()),
            ..RankWindow::end(false, PAGE_ROWS as u64)
        };
        let page = window.read(reader, key, held)?;
        let Some(last) = page.last() else {
            return Ok(());
        };
        let last = reader.stored_element_name(key, RowTag::ZSET_INDEX, last.place());
        from = [&last[..], &[0]].concat().into();
        for scored in page {
            let point = Point::of_score(scored.score);
            if let Some(far) = distance(point) {
                found.push(Found { scored, point, far });
            }
            if found.len() >= most {
                return Ok(());
            }
        }
    }
}

pub(crate) fn geosearch(call: &Call, view: &mut View) -> Answer {
    let (asked, source) = Asked::parse(call, view)?;
    let found = asked.find(view, source)?;
    Ok(Reply::array(found.into_iter().map(|it| asked.show(it))))
}

/// Runs `GEOSEARCHSTORE`, or `GEORADIUS` with its optional `STORE`.
pub(crate) fn store(call: &Call, draft: &mut Draft) -> Answer {
    let (asked, source) = Asked::parse(call, draft)?;
    let found = asked.find(draft, source)?;
    match &asked.target {
        Some(target) => Ok(replace(draft, target, &asked.stored(found))?),
        None => Ok(Reply::array(found.into_iter().map(|it| asked.show(it)))),
    }
}
