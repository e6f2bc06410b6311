//! Points on the earth, and the scores that stand for them: 26 bits of longitude and of latitude, in turns.
//!
//! The constants are those of Redis, so that scores and distances are the same here and there.

const LONGITUDE_MAX: f64 = 180.0;
/// Where the square map of Web Mercator ends.
const LATITUDE_MAX: f64 = 85.051_128_78;
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;
/// Into how many cells each axis is cut.
const CELLS: f64 = (1 << 26) as f64;
const GEOHASH_DIGITS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";

/// In degrees.
#[derive(Clone, Copy, Default)]
pub(super) struct GeoPoint {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

impl GeoPoint {
    pub(super) fn is_on_map(self) -> bool {
        self.longitude.abs() <= LONGITUDE_MAX && self.latitude.abs() <= LATITUDE_MAX
    }

    /// The middle of a score's cell.
    pub(super) fn of_score(score: f64) -> Self {
        let middle = |bits: u64, max: f64| {
            let cell = (0..32).fold(0, |cell, bit| cell | (bits >> (2 * bit) & 1) << bit) as f64;
            let edge = |cell: f64| cell / CELLS * (2.0 * max) - max;
            edge(cell).midpoint(edge(cell + 1.0)).clamp(-max, max)
        };
        Self { longitude: middle(score as u64 >> 1, LONGITUDE_MAX), latitude: middle(score as u64, LATITUDE_MAX) }
    }

    pub(super) fn score(self) -> f64 {
        self.bits(LATITUDE_MAX) as f64
    }

    fn bits(self, latitude_max: f64) -> u64 {
        let spread = |degrees: f64, max: f64| {
            let cell = ((degrees + max) / (2.0 * max) * CELLS) as u64;
            (0..32).fold(0, |bits, bit| bits | (cell >> bit & 1) << (2 * bit))
        };
        spread(self.longitude, LONGITUDE_MAX) << 1 | spread(self.latitude, latitude_max)
    }

    /// The standard geohash, whose map reaches the poles. There are bits for ten digits, and the last is 0.
    pub(super) fn geohash(self) -> Vec<u8> {
        let bits = self.bits(90.0) >> 2 << 5;
        (0..11).rev().filter_map(|digit| GEOHASH_DIGITS.get((bits >> (5 * digit)) as usize % 32).copied()).collect()
    }

    /// In meters, by the haversine formula.
    pub(super) fn distance(self, other: Self) -> f64 {
        let (from, to) = (self.latitude.to_radians(), other.latitude.to_radians());
        let across = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        if across == 0.0 {
            return EARTH_RADIUS_METERS * (to - from).abs();
        }
        let along = ((to - from) / 2.0).sin();
        2.0 * EARTH_RADIUS_METERS * (along * along + from.cos() * to.cos() * across * across).sqrt().min(1.0).asin()
    }
}

/// In meters, around a center.
#[derive(Clone, Copy)]
pub(super) enum GeoArea {
    Circle { radius: f64 },
    Rectangle { width: f64, height: f64 },
}

impl GeoArea {
    /// How far from the center a point is, if it is within the area.
    pub(super) fn distance(self, center: GeoPoint, point: GeoPoint) -> Option<f64> {
        match self {
            Self::Circle { radius } => Some(center.distance(point)).filter(|distance| *distance <= radius),
            Self::Rectangle { width, height } => {
                let corner = GeoPoint { longitude: center.longitude, ..point };
                (corner.distance(center) <= height / 2.0 && point.distance(corner) <= width / 2.0)
                    .then(|| center.distance(point))
            }
        }
    }
}
