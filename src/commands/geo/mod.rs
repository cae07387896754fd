//! Geospatial commands. Locations are sorted set members whose scores encode their coordinates.

mod hash;
mod polygon;
mod search;

use bytes::Bytes;

pub use self::hash::Point;
use super::core::call::{Call, Cursor};
use super::core::errors::{Answer, CommandError, NOT_A_FLOAT, SYNTAX};
use super::core::handling::Mark;
use super::core::notify::Events;
use super::core::spec::{Flags, Group, Handler, KeySearch, Keys, ReadFn, Spec, WriteFn};
use super::zset::{Conditions, add, score};
use crate::core::kind;
use redynamo_base::kind::Kind;
use redynamo_base::num::{format_17_places, parse_f64};
use redynamo_model::{Draft, KeyReader, View};
use redynamo_resp::Reply;

pub const TABLE: &[Spec] = &[
    write("GEOADD", "key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]", geoadd)
        .doc("Adds locations to a sorted set, or moves them.", "3.2.0", "O(N), N the number of locations")
        .kind(kind::by_leading_options)
        .access(&[&["RW", "update"]])
        .events(Events::Writes("zadd"))
        .mark(Mark::MayAddNothing),
    read("GEOPOS", "key [member [member ...]]", geopos)
        .doc("Returns the longitudes and latitudes of locations.", "3.2.0", "O(N), N the number of locations"),
    read("GEOHASH", "key [member [member ...]]", geohash)
        .doc("Returns the geohashes of locations.", "3.2.0", "O(N), N the number of locations"),
    read("GEODIST", "key member1 member2 [M | KM | FT | MI]", geodist)
        .doc("Returns the distance between two locations.", "3.2.0", "O(1)"),
    read(
        "GEOSEARCH",
        "key <<FROMMEMBER member | FROMLONLAT longitude latitude> <BYRADIUS radius <M | KM | FT | MI> | \
         BYBOX width height <M | KM | FT | MI>> | BYPOLYGON num-vertices longitude latitude longitude latitude \
         longitude latitude [longitude latitude ...]> [ASC | DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
        search::geosearch,
    )
    .doc("Returns the locations within a circle, a rectangle or a polygon.", "6.2.0", NEAR),
    write(
        "GEOSEARCHSTORE",
        "destination source <<FROMMEMBER member | FROMLONLAT longitude latitude> <BYRADIUS radius <M | KM | FT | MI> | \
         BYBOX width height <M | KM | FT | MI>> | BYPOLYGON num-vertices longitude latitude longitude latitude \
         longitude latitude [longitude latitude ...]> [ASC | DESC] [COUNT count [ANY]] [STOREDIST]",
        search::store,
    )
    .doc("Writes the locations within a circle, a rectangle or a polygon to a key.", "6.2.0", NEAR)
    .kind(kind::decides)
    .keys(Keys::between(1, 2))
    .access(&[&["OW", "update"], &["RO", "access"]])
    .events(Events::Writes("geosearchstore")),
    write(
        "GEORADIUS",
        "key longitude latitude radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC | DESC] [STORE key | STOREDIST key]",
        search::store,
    )
    .doc("Returns the locations within a circle, or writes them to a key.", "3.2.0", NEAR)
    .kind(kind::reads_unless_it_stores)
    .keys(Keys::Found(search::keys_of_radius, &[KeySearch::At(1), KeySearch::After("STORE", 6), KeySearch::After("STOREDIST", 6)]))
    .access(&[&["RO", "access"], &["OW", "update"]])
    .deprecated("6.2.0", "`GEOSEARCH` and `GEOSEARCHSTORE` with the `BYRADIUS` argument")
    .events(Events::Writes("georadiusstore")),
    write(
        "GEORADIUSBYMEMBER",
        "key member radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC] \
         [STORE key | STOREDIST key]",
        search::store,
    )
    .doc("Returns the locations within a circle around a member, or writes them to a key.", "3.2.0", NEAR)
    .kind(kind::reads_unless_it_stores)
    .keys(Keys::Found(search::keys_of_radius, &[KeySearch::At(1), KeySearch::After("STORE", 5), KeySearch::After("STOREDIST", 5)]))
    .access(&[&["RO", "access"], &["OW", "update"]])
    .deprecated("6.2.0", "`GEOSEARCH` and `GEOSEARCHSTORE` with the `BYRADIUS` and `FROMMEMBER` arguments")
    .events(Events::Writes("georadiusstore")),
    read(
        "GEORADIUS_RO",
        "key longitude latitude radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC | DESC]",
        search::geosearch,
    )
    .doc("Returns the locations within a circle.", "3.2.10", NEAR)
    .deprecated("6.2.0", "`GEOSEARCH` with the `BYRADIUS` argument"),
    read(
        "GEORADIUSBYMEMBER_RO",
        "key member radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC]",
        search::geosearch,
    )
    .doc("Returns the locations within a circle around a member.", "3.2.10", NEAR)
    .deprecated("6.2.0", "`GEOSEARCH` with the `BYRADIUS` and `FROMMEMBER` arguments"),
];

const NEAR: &str = "O(N+M*log(M)), N the locations nearby, M those in the area";

const fn read(name: &'static str, syntax: &'static str, run: ReadFn) -> Spec {
    Spec::new(name, syntax, Group::Geo, Handler::Read(run)).keys(Keys::FIRST)
}

const fn write(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    Spec::new(name, syntax, Group::Geo, Handler::Write(run))
        .keys(Keys::FIRST)
        .flags(Flags::DENYOOM)
}

/// Parses a longitude and a latitude.
fn point(rest: &mut Cursor) -> Result<Point, CommandError> {
    let mut degrees = || parse_f64(rest.expect()?).ok_or(CommandError::from(NOT_A_FLOAT));
    let (longitude, latitude) = (degrees()?, degrees()?);
    Point::new(longitude, latitude).ok_or_else(|| {
        format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}").into()
    })
}

/// Returns ranges of scores that include every point within `metres` of `centre`.
pub fn score_ranges_around(centre: Point, metres: f64) -> impl Iterator<Item = (f64, f64)> {
    hash::SearchShape::Circle(metres)
        .tiles(centre)
        .into_iter()
        .map(hash::Tile::scores)
}

/// Parses a distance unit and returns its length in metres.
pub fn unit(arg: &Bytes) -> Result<f64, CommandError> {
    match arg.to_ascii_lowercase().as_slice() {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => Err("ERR unsupported unit provided. please use M, KM, FT, MI".into()),
    }
}

/// Formats a distance with four decimal places.
fn distance(far: f64) -> Reply {
    let scaled = (far * 10_000.0).round_ties_even() as u64;
    Reply::bulk(format!("{}.{:04}", scaled / 10_000, scaled % 10_000))
}

/// Formats longitude and latitude as decimal degrees.
fn coordinates(point: Point) -> Reply {
    Reply::array(
        [point.longitude, point.latitude]
            .map(|degrees| Reply::Decimal(format_17_places(degrees).into())),
    )
}

fn geoadd(call: &Call, draft: &mut Draft) -> Answer {
    let mut rest = call.cursor(2);
    let asked = Conditions::parse_for_places(&mut rest)?;
    if rest.rest().is_empty() || !rest.rest().len().is_multiple_of(3) {
        return Err(SYNTAX.into());
    }
    let mut scored = Vec::new();
    while !rest.rest().is_empty() {
        scored.push((point(&mut rest)?.score(), rest.expect()?));
    }
    add(draft, call.arg(1), &scored, asked)
}

fn geopos(call: &Call, view: &mut View) -> Answer {
    each(call, view, Reply::NilArray, coordinates)
}

fn geohash(call: &Call, view: &mut View) -> Answer {
    each(call, view, Reply::Nil, |point| Reply::bulk(point.text()))
}

/// Replies with `show` applied to each requested member, or `none` for a missing member.
fn each(call: &Call, view: &mut View, none: Reply, show: impl Fn(Point) -> Reply) -> Answer {
    let held = view.open_collection(call.arg(1), Kind::Zset)?;
    let mut shown = Vec::new();
    for member in call.args.get(2..).unwrap_or_default() {
        let score = score(view, call.arg(1), held, member)?;
        shown.push(score.map_or_else(|| none.clone(), |score| show(Point::of_score(score))));
    }
    Ok(Reply::Array(shown))
}

fn geodist(call: &Call, view: &mut View) -> Answer {
    call.cursor(5).finish()?;
    let metres = call.args.get(4).map_or(Ok(1.0), unit)?;
    let held = view.open_collection(call.arg(1), Kind::Zset)?;
    let one = score(view, call.arg(1), held, call.arg(2))?;
    let other = score(view, call.arg(1), held, call.arg(3))?;
    let far = one
        .zip(other)
        .map(|(one, other)| Point::of_score(one).distance(Point::of_score(other)) / metres);
    Ok(far.map_or(Reply::Nil, distance))
}
