//! The area of `GEOSEARCH BYPOLYGON`. Its edges are straight lines on a map of longitudes and latitudes.

use super::hash::{Area, DEGREE, Point};

/// The vertices, in order.
pub(super) struct Polygon(pub(crate) Vec<Point>);

impl Polygon {
    /// The mean of the vertices on the sphere, from which distances are measured.
    pub(crate) fn centre(&self) -> Point {
        let [x, y, z] = self.0.iter().fold([0f64; 3], |[x, y, z], vertex| {
            let (east, north) = (vertex.longitude * DEGREE, vertex.latitude * DEGREE);
            [
                x + north.cos() * east.cos(),
                y + north.cos() * east.sin(),
                z + north.sin(),
            ]
        });
        Point {
            longitude: y.atan2(x) / DEGREE,
            latitude: z.atan2((x * x + y * y).sqrt()) / DEGREE,
        }
    }

    pub(crate) fn bounds(&self) -> Area {
        let extent = |of: fn(&Point) -> f64| {
            let all = || self.0.iter().map(of);
            let low = all().fold(f64::MAX, f64::min);
            (low, all().fold(f64::MIN, f64::max))
        };
        Area {
            longitude: extent(|it| it.longitude),
            latitude: extent(|it| it.latitude),
        }
    }

    /// Tests containment by ray casting: an odd number of edges must lie east of the point.
    pub(crate) fn contains(&self, point: Point) -> bool {
        let edges = self.0.iter().cycle().skip(1).zip(&self.0);
        let east = edges.filter(|(a, b)| {
            let run = (b.longitude - a.longitude) * (point.latitude - a.latitude);
            (a.latitude > point.latitude) != (b.latitude > point.latitude)
                && point.longitude < run / (b.latitude - a.latitude) + a.longitude
        });
        east.count() % 2 == 1
    }
}
