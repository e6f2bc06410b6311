//! Points on the earth, and the scores that encode them: 26 bits each of longitude and latitude, interleaved.
//!
//! The constants are those of Redis, so that scores and distances are the same here and there.
//!
//! A score is that of a sorted set's member, and names one *cell* of a grid over the map. `GeoArea` turns the area of a search into ranges
//! of scores.

use std::collections::BTreeSet;
use std::f64::consts::FRAC_PI_2;

const LONGITUDE_MAX: f64 = 180.0;
/// Where the square map of Web Mercator ends.
const LATITUDE_MAX: f64 = 85.051_128_78;
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;
/// Into how many cells each axis is cut.
const CELLS: f64 = (1 << CELL_BITS) as f64;
const CELL_BITS: u32 = 26;
/// The most squares of cells that a search covers along each axis.
const SQUARES_ACROSS_MAX: i64 = 3;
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
            // Every second bit belongs to this axis.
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
        interleaved(cell_of(self.longitude, LONGITUDE_MAX), cell_of(self.latitude, latitude_max))
    }

    /// The standard geohash, whose map reaches the poles. It has eleven digits, of which the last is always 0.
    pub(super) fn geohash(self) -> Vec<u8> {
        // 50 of the 52 bits make ten digits of five bits, and five zero bits make the eleventh.
        let bits = self.bits(90.0) >> 2 << 5;
        (0..11).rev().filter_map(|digit| GEOHASH_DIGITS.get((bits >> (5 * digit)) as usize % 32).copied()).collect()
    }

    /// In meters, by the haversine formula.
    pub(super) fn distance(self, other: Self) -> f64 {
        let (from, to) = (self.latitude.to_radians(), other.latitude.to_radians());
        let east_west = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        if east_west == 0.0 {
            return EARTH_RADIUS_METERS * (to - from).abs();
        }
        let north_south = ((to - from) / 2.0).sin();
        2.0 * EARTH_RADIUS_METERS
            * (north_south * north_south + from.cos() * to.cos() * east_west * east_west).sqrt().min(1.0).asin()
    }
}

/// The cell that a coordinate falls into, on an axis from `-max` to `max`.
fn cell_of(degrees: f64, max: f64) -> i64 {
    ((degrees + max) / (2.0 * max) * CELLS) as i64
}

/// The score of a cell: the bits of its column and its row, in turn.
fn interleaved(column: i64, row: i64) -> u64 {
    let spread = |cell: i64| (0..32).fold(0, |bits, bit| bits | (cell.cast_unsigned() >> bit & 1) << (2 * bit));
    spread(column) << 1 | spread(row)
}

/// In meters, around a center.
#[derive(Clone, Copy)]
pub(super) enum GeoArea {
    Circle { radius: f64 },
    Rectangle { width: f64, height: f64 },
}

impl GeoArea {
    /// Ranges of scores, in order, that cover all points of the area. Each excludes its end, unless that is infinite.
    pub(super) fn scores_around(self, center: GeoPoint) -> Vec<(f64, f64)> {
        let (east_west, north_south) = self.reach(center);
        // Two extra cells allow for rounding.
        let cells =
            |middle: f64, reach: f64, max: f64| (cell_of(middle - reach, max) - 2, cell_of(middle + reach, max) + 2);
        let (west, east) = cells(center.longitude, east_west, LONGITUDE_MAX);
        let (south, north) = cells(center.latitude, north_south, LATITUDE_MAX);
        let (south, north) = (south.max(0), north.min((1 << CELL_BITS) - 1));
        // The scores within an aligned square of `1 << shift` cells a side are consecutive. Find the smallest squares of which few enough
        // cover the area.
        let is_few = |shift: &u32| {
            ((east >> shift) - (west >> shift)).max((north >> shift) - (south >> shift)) < SQUARES_ACROSS_MAX
        };
        let shift = (0..CELL_BITS).find(is_few).unwrap_or(CELL_BITS);
        let columns = (west >> shift..=east >> shift).map(|column| column.rem_euclid(1 << (CELL_BITS - shift)));
        let squares: BTreeSet<u64> = columns
            .flat_map(|column| (south >> shift..=north >> shift).map(move |row| interleaved(column, row)))
            .collect();
        let edge = |square: u64| (square << (2 * shift)) as f64;
        // Scores beyond the map stand for points on its edges, as that of longitude 180 does.
        let (before, above_map) = ((f64::NEG_INFINITY, 0.0), (CELLS * CELLS, f64::INFINITY));
        let on_map = squares.into_iter().map(|square| (edge(square), edge(square + 1)));
        [before].into_iter().chain(on_map).chain([above_map]).collect()
    }

    /// By how many degrees of longitude and of latitude its points differ from the center, at most.
    fn reach(self, center: GeoPoint) -> (f64, f64) {
        let (east_west, north_south) = match self {
            Self::Circle { radius } => (radius, radius),
            Self::Rectangle { width, height } => (width / 2.0, height / 2.0),
        };
        let north_south = (north_south / EARTH_RADIUS_METERS).to_degrees().min(2.0 * LATITUDE_MAX);
        // Solve the haversine formula for the longitude, at the area's latitude nearest to a pole, where a degree of longitude is shortest.
        let shortest = (center.latitude.abs() + north_south).min(LATITUDE_MAX).to_radians().cos();
        let sine = (east_west / (2.0 * EARTH_RADIUS_METERS)).min(FRAC_PI_2).sin() / shortest;
        (2.0 * sine.min(1.0).asin().to_degrees(), north_south)
    }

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

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn the_scores_around_a_center_have_all_points_of_the_area() {
        let (mut rng, mut inside) = (StdRng::seed_from_u64(1), 0);
        for _ in 0..5_000 {
            // Clamping puts about a third of the centers on an edge of the map.
            let mut random_coordinate = |max: f64| rng.random_range(-1.2 * max..1.2 * max).clamp(-max, max);
            let center =
                GeoPoint { longitude: random_coordinate(LONGITUDE_MAX), latitude: random_coordinate(LATITUDE_MAX) };
            let meters = 10_f64.powf(rng.random_range(-1.0..7.7));
            let area = match rng.random() {
                true => GeoArea::Circle { radius: meters },
                false => GeoArea::Rectangle { width: meters * rng.random_range(0.1..9.0), height: meters },
            };
            let ranges = area.scores_around(center);
            // At most 3 by 3 squares, and the two ranges beyond the map.
            assert!(ranges.len() <= 11 && ranges.iter().flat_map(|(start, end)| [start, end]).is_sorted());
            let degrees = (meters / EARTH_RADIUS_METERS).to_degrees();
            for _ in 0..20 {
                let east = degrees * rng.random_range(-1.5..1.5) / center.latitude.to_radians().cos();
                let longitude = (center.longitude + east + 180.0).rem_euclid(360.0) - 180.0;
                let latitude =
                    (center.latitude + degrees * rng.random_range(-1.1..1.1)).clamp(-LATITUDE_MAX, LATITUDE_MAX);
                let score = GeoPoint { longitude, latitude }.score();
                if area.distance(center, GeoPoint::of_score(score)).is_some() {
                    inside += 1;
                    assert!(ranges.iter().any(|(start, end)| (start..end).contains(&&score)), "{longitude} {latitude}");
                }
            }
        }
        // Enough of the 100,000 random points were inside their area for the test to mean something.
        assert!(inside > 20_000, "{inside}");
    }

    #[test]
    fn a_small_area_covers_few_scores_and_an_infinite_one_covers_all() {
        let share = |radius| {
            let ranges = GeoArea::Circle { radius }.scores_around(GeoPoint { longitude: 13.4, latitude: 52.5 });
            ranges.iter().map(|(start, end)| end - start).filter(|width| width.is_finite()).sum::<f64>()
                / (CELLS * CELLS)
        };
        assert!(share(1_000.0) < 1e-6);
        assert_eq!(share(f64::INFINITY), 1.0);
    }
}
