//! Geohash scores, bit-compatible with Redis. Longitude and latitude are quantized and their bits interleaved, so nearby points
//! mostly fall into a few score ranges.
//!
//! Distances use the haversine formula on a sphere.

use std::f64::consts::PI;

/// The number of bits per coordinate in a geohash score.
pub const STEPS: u32 = 26;

/// The valid longitudes in degrees.
const LONGITUDES: (f64, f64) = (-180.0, 180.0);

/// The valid latitudes in degrees: those of Web Mercator, which excludes the poles.
const LATITUDES: (f64, f64) = (-85.051_128_78, 85.051_128_78);

/// Mean radius of the earth, in metres.
const EARTH: f64 = 6_372_797.560_856;

/// Half the earth's circumference in Web Mercator, in metres, as in Redis.
const HALF_WAY: f64 = 20_037_726.37;

/// One degree, in radians.
pub(super) const DEGREE: f64 = PI / 180.0;

/// A location in degrees.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Point {
    /// East of Greenwich, or west if negative.
    pub(crate) longitude: f64,
    /// North of the equator, or south if negative.
    pub(crate) latitude: f64,
}

impl Point {
    /// Creates a point; `None` if a coordinate is out of range.
    pub fn new(longitude: f64, latitude: f64) -> Option<Point> {
        let within = |value: f64, (from, to): (f64, f64)| (from..=to).contains(&value);
        (within(longitude, LONGITUDES) && within(latitude, LATITUDES)).then_some(Point {
            longitude,
            latitude,
        })
    }

    /// Decodes a sorted set score to the centre of its geohash cell.
    pub fn of_score(score: f64) -> Point {
        let bits = bits_of(score);
        let area = Tile { bits, steps: STEPS }.area();
        let middle =
            |(low, high): (f64, f64), (from, to): (f64, f64)| ((low + high) / 2.0).clamp(from, to);
        Point {
            longitude: middle(area.longitude, LONGITUDES),
            latitude: middle(area.latitude, LATITUDES),
        }
    }

    /// Encodes the point as a sorted set score.
    pub fn score(self) -> f64 {
        Tile::at(self, STEPS).scores().0
    }

    /// Returns the `GEOHASH` string: a standard geohash (latitudes -90 to 90) of ten characters, plus one of padding.
    pub(crate) fn text(self) -> String {
        const ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let bits = interleaved(self, (-90.0, 90.0), STEPS);
        let digits = (1..=10).map(|at| ALPHABET[(bits >> (2 * STEPS - at * 5)) as usize & 31]);
        digits.chain(*b"0").map(char::from).collect()
    }

    /// Returns the great-circle distance to `other`, in metres.
    pub fn distance(self, other: Point) -> f64 {
        let across = ((other.longitude * DEGREE - self.longitude * DEGREE) / 2.0).sin();
        if across == 0.0 {
            return self.distance_north(other);
        }
        let (mine, theirs) = (self.latitude * DEGREE, other.latitude * DEGREE);
        let up = ((theirs - mine) / 2.0).sin();
        let part = up * up + mine.cos() * theirs.cos() * across * across;
        2.0 * EARTH * part.sqrt().asin()
    }

    /// Returns the north-south distance to `other`, in metres.
    fn distance_north(self, other: Point) -> f64 {
        EARTH * (other.latitude * DEGREE - self.latitude * DEGREE).abs()
    }
}

/// A geohash cell: one rectangle of the map after halving it `steps` times along each axis.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tile {
    bits: u64,
    steps: u32,
}

/// A bounding box in degrees.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Area {
    /// The western and eastern bounds.
    pub(crate) longitude: (f64, f64),
    /// The southern and northern bounds.
    pub(crate) latitude: (f64, f64),
}

impl Tile {
    fn at(point: Point, steps: u32) -> Tile {
        Tile {
            bits: interleaved(point, LATITUDES, steps),
            steps,
        }
    }

    fn area(self) -> Area {
        let edges = |at: u32, (from, to): (f64, f64)| {
            let edge = |at: u32| from + (f64::from(at) / (1u64 << self.steps) as f64) * (to - from);
            (edge(at), edge(at.wrapping_add(1)))
        };
        let (latitude, longitude) = apart(self.bits);
        Area {
            longitude: edges(longitude, LONGITUDES),
            latitude: edges(latitude, LATITUDES),
        }
    }

    /// Returns the geohash cell that is `east` and `north` cells away, wrapping around at the edges of the map.
    fn beside(self, east: i32, north: i32) -> Tile {
        let (latitude, longitude) = apart(self.bits);
        let mask = ((1u64 << self.steps) - 1) as u32;
        let moved = |at: u32, by: i32| {
            if by == 0 {
                at
            } else {
                at.wrapping_add_signed(by) & mask
            }
        };
        Tile {
            bits: spread(moved(latitude, north)) | spread(moved(longitude, east)) << 1,
            steps: self.steps,
        }
    }

    /// Returns the half-open range of sorted set scores that lie in this geohash cell.
    pub(crate) fn scores(self) -> (f64, f64) {
        let shift = 2 * (STEPS - self.steps);
        (
            (self.bits << shift) as f64,
            ((self.bits + 1) << shift) as f64,
        )
    }
}

/// Converts a score to an integer as Redis does on x86-64, even if it is not a valid geohash.
fn bits_of(score: f64) -> u64 {
    const HALF: f64 = (1u64 << 63) as f64;
    match score {
        ..HALF => score as i64 as u64,
        score if score - HALF < HALF => (score - HALF) as u64 | 1 << 63,
        _ => 0,
    }
}

/// Quantizes both coordinates to `steps` bits and interleaves them, with the latitude in the even bits.
fn interleaved(point: Point, latitudes: (f64, f64), steps: u32) -> u64 {
    let part = |value: f64, (from, to): (f64, f64)| {
        (((value - from) / (to - from)) * (1u64 << steps) as f64) as u32
    };
    spread(part(point.latitude, latitudes)) | spread(part(point.longitude, LONGITUDES)) << 1
}

/// Spreads a number's bits over the even bit positions.
fn spread(number: u32) -> u64 {
    let mut bits = u64::from(number);
    bits = (bits | bits << 16) & 0x0000_ffff_0000_ffff;
    bits = (bits | bits << 8) & 0x00ff_00ff_00ff_00ff;
    bits = (bits | bits << 4) & 0x0f0f_0f0f_0f0f_0f0f;
    bits = (bits | bits << 2) & 0x3333_3333_3333_3333;
    (bits | bits << 1) & 0x5555_5555_5555_5555
}

/// De-interleaves `bits` into its even and odd bits.
fn apart(bits: u64) -> (u32, u32) {
    let gathered = |bits: u64| {
        (0..32).fold(0u32, |number, at| {
            number | ((bits >> (2 * at) & 1) as u32) << at
        })
    };
    (gathered(bits), gathered(bits >> 1))
}

/// The search area around a point. Lengths are in metres.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum SearchShape {
    /// A circle of this radius.
    Circle(f64),
    /// A rectangle of this width and height.
    Rectangle(f64, f64),
    /// The bounding box of a polygon. The caller tests points against the polygon itself.
    Bounds(Area),
}

impl SearchShape {
    /// Returns the distance of `point` from the centre, or `None` if it is outside the shape.
    pub(crate) fn distance(self, middle: Point, point: Point) -> Option<f64> {
        match self {
            SearchShape::Circle(radius) => {
                Some(middle.distance(point)).filter(|distance| *distance <= radius)
            }
            SearchShape::Rectangle(width, height) => {
                let beside = Point {
                    longitude: middle.longitude,
                    latitude: point.latitude,
                };
                let within = point.distance_north(middle) <= height / 2.0
                    && point.distance(beside) <= width / 2.0;
                within.then(|| middle.distance(point))
            }
            SearchShape::Bounds(_) => Some(middle.distance(point)),
        }
    }

    /// Returns the geohash cells that cover the search area, in Redis' search order.
    pub(crate) fn tiles(self, middle: Point) -> Vec<Tile> {
        let (bounds, mut steps) = (self.bounds(middle), self.steps(middle));
        let tile = Tile::at(middle, steps);
        let [north, south, east, west] =
            [(0, 1), (0, -1), (1, 0), (-1, 0)].map(|(x, y)| tile.beside(x, y).area());
        let is_covered = north.latitude.1 >= bounds.latitude.1
            && south.latitude.0 <= bounds.latitude.0
            && east.longitude.1 >= bounds.longitude.1
            && west.longitude.0 <= bounds.longitude.0;
        if steps > 1 && !is_covered {
            steps -= 1;
        }
        let tile = Tile::at(middle, steps);
        let area = tile.area();
        let needed = |(east, north): &(i32, i32)| {
            let beyond = [
                (*north < 0, area.latitude.0 < bounds.latitude.0),
                (*north > 0, area.latitude.1 > bounds.latitude.1),
                (*east < 0, area.longitude.0 < bounds.longitude.0),
                (*east > 0, area.longitude.1 > bounds.longitude.1),
            ];
            steps < 2 || !beyond.contains(&(true, true))
        };
        let around = [
            (0, 0),
            (0, 1),
            (0, -1),
            (1, 0),
            (-1, 0),
            (1, 1),
            (-1, 1),
            (1, -1),
            (-1, -1),
        ];
        let mut tiles: Vec<Tile> = Vec::new();
        for (east, north) in around.into_iter().filter(needed) {
            let next = tile.beside(east, north);
            // In a very large search, neighbouring geohash cells can coincide. Skip a neighbour that equals the previous
            // neighbour, so that its members are not returned twice.
            if tiles.len() < 2 || tiles.last() != Some(&next) {
                tiles.push(next);
            }
        }
        tiles
    }

    /// Returns the geohash precision, in bits per coordinate, whose cells are slightly larger than the search area.
    fn steps(self, middle: Point) -> u32 {
        let latitude = middle.latitude;
        let mut reach = match self {
            SearchShape::Circle(radius) => radius,
            SearchShape::Rectangle(width, height) => {
                ((width / 2.0) * (width / 2.0) + (height / 2.0) * (height / 2.0)).sqrt()
            }
            SearchShape::Bounds(area) => {
                let ((west, east), (south, north)) = (area.longitude, area.latitude);
                let corners = [(west, south), (west, north), (east, south), (east, north)];
                let distances = corners.map(|(longitude, latitude)| {
                    middle.distance(Point {
                        longitude,
                        latitude,
                    })
                });
                distances.into_iter().fold(0.0, f64::max)
            }
        };
        if reach == 0.0 {
            return STEPS;
        }
        let mut steps = 1i32;
        while reach < HALF_WAY {
            reach *= 2.0;
            steps += 1;
        }
        // Lower the precision near the poles, where geohash cells are narrower.
        steps -= 2 + i32::from(latitude.abs() > 66.0) + i32::from(latitude.abs() > 80.0);
        steps.clamp(1, STEPS as i32) as u32
    }

    fn bounds(self, middle: Point) -> Area {
        let (width, height) = match self {
            SearchShape::Circle(radius) => (radius, radius),
            SearchShape::Rectangle(width, height) => (width / 2.0, height / 2.0),
            SearchShape::Bounds(area) => return area,
        };
        let Point {
            longitude,
            latitude,
        } = middle;
        let up = height / EARTH / DEGREE;
        // The longitude span is widest on the side nearer to the pole.
        let widest = if latitude < 0.0 {
            latitude - up
        } else {
            latitude + up
        };
        let across = width / EARTH / (widest * DEGREE).cos() / DEGREE;
        Area {
            longitude: (longitude - across, longitude + across),
            latitude: (latitude - up, latitude + up),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn point(longitude: f64, latitude: f64) -> Point {
        Point::new(longitude, latitude).unwrap()
    }

    #[test]
    fn geo_scores_geohashes_and_distances_match_redis() {
        let (palermo, catania) = (point(13.361389, 38.115556), point(15.087269, 37.502669));
        assert_eq!(
            (palermo.score(), catania.score()),
            (3_479_099_956_230_698.0, 3_479_447_370_796_909.0)
        );
        assert_eq!(Point::of_score(palermo.score()).text(), "sqc8b49rny0");
        let distance = Point::of_score(palermo.score()).distance(Point::of_score(catania.score()));
        assert_eq!(format!("{distance:.4}"), "166274.1516");
    }

    proptest! {
        #[test]
        fn geo_score_round_trips_within_one_metre(longitude in -180.0..180.0f64, latitude in -85.05..85.05f64) {
            let there = point(longitude, latitude);
            prop_assert!(there.distance(Point::of_score(there.score())) < 1.0);
        }

        #[test]
        fn search_tiles_cover_every_point_in_the_shape(
            longitude in -170.0..170.0f64,
            latitude in -60.0..60.0f64,
            reach in 0.5..400_000.0f64,
            (x, y) in (-1.0..1.0f64, -1.0..1.0f64),
        ) {
            let (middle, degrees) = (point(longitude, latitude), reach / 111_000.0);
            let other = Point::of_score(point(longitude + x * degrees, latitude + y * degrees).score());
            for shape in [SearchShape::Circle(reach), SearchShape::Rectangle(reach, reach * 2.0)] {
                if shape.distance(middle, other).is_some() {
                    let holds = |tile: &Tile| tile.scores().0 <= other.score() && other.score() < tile.scores().1;
                    prop_assert!(shape.tiles(middle).iter().any(holds), "{shape:?} {middle:?} {other:?}");
                }
            }
        }
    }
}
