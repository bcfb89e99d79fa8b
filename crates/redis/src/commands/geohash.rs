//! Encodes locations as 52-bit geohashes. They are identical to Redis's, so sorted sets can be migrated in both directions.
//!
//! The map is a grid of cells. Each *step* of refinement halves the width and height of the cells, so a grid of s steps has 2^s
//! columns and 2^s rows. A cell's number interleaves the bits of its column and row. The locations in a cell therefore have
//! consecutive geohashes (G. M. Morton, 1966; Gustavo Niemeyer's geohash, 2008).

use std::f64::consts::FRAC_PI_2;

/// Number of steps of the finest grid.
pub(super) const STEPS_MAX: u32 = 26;
const LONGITUDE_MAX: f64 = 180.0;
/// The limit of the Web Mercator projection, which excludes the poles.
const LATITUDE_MAX: f64 = 85.051_128_78;
/// The latitude of the north pole.
const POLE_LATITUDE: f64 = 90.0;
/// The earth's radius in metres, as in Redis.
const EARTH_RADIUS: f64 = 6_372_797.560_856;
/// Half the width of the Mercator map, in metres.
const MERCATOR_MAX: f64 = 20_037_726.37;

/// Maximum number of times to subdivide a cell that is only partly inside the search area.
const DIVISIONS_MAX: u32 = 3;
/// Added to each side of a search's bounding box, to absorb rounding errors. It is about a tenth of a millimetre.
const MARGIN_DEGREES: f64 = 1e-9;

/// A point on the earth, in degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Point {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

/// The search area around a centre, in metres.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Area {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
}

/// A cell of the grid that has been halved `steps` times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cell {
    column: u32,
    row: u32,
    steps: u32,
}

impl Point {
    /// Returns `None` if the coordinates are out of range.
    pub(super) fn new(longitude: f64, latitude: f64) -> Option<Self> {
        let is_inside = longitude.abs() <= LONGITUDE_MAX && latitude.abs() <= LATITUDE_MAX;
        is_inside.then_some(Self { longitude, latitude })
    }

    /// Returns the sorted set score that encodes this location.
    pub(super) fn score(self) -> u64 {
        self.cell(STEPS_MAX, LATITUDE_MAX).number()
    }

    /// Decodes a score to the centre of its cell.
    pub(super) fn from_score(score: f64) -> Self {
        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a score that is not a geohash may decode to any location"
        )]
        let (west, east, south, north) = Cell::from_number(score as u64).bounds();
        Self {
            longitude: f64::midpoint(west, east).clamp(-LONGITUDE_MAX, LONGITUDE_MAX),
            latitude: f64::midpoint(south, north).clamp(-LATITUDE_MAX, LATITUDE_MAX),
        }
    }

    /// Returns the cell that contains this point, in a grid of `steps` steps that covers the latitudes within ±`latitude_max`.
    fn cell(self, steps: u32, latitude_max: f64) -> Cell {
        let cells = f64::from(1_u32 << steps);
        // The last cell includes its upper boundary.
        let index = |degrees: f64, max: f64| ((degrees + max) / (max + max) * cells).min(cells - 1.0);
        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "the index is less than the number of cells"
        )]
        let [column, row] =
            [index(self.longitude, LONGITUDE_MAX), index(self.latitude, latitude_max)].map(|index| index as u32);
        Cell { column, row, steps }
    }

    /// Returns the standard 11-character geohash string, whose grid extends to the poles.
    pub(super) fn geohash(self) -> String {
        const LETTERS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let number = self.cell(STEPS_MAX, POLE_LATITUDE).number();
        // The top 50 of the 52 bits give ten characters. As in Redis, the other two bits are dropped and the last character is `0`.
        let letter = |index: u32| {
            char::from(LETTERS[usize::try_from(number >> (47 - 5 * index) & 0x1f).unwrap_or_default()])
        };
        (0..10).map(letter).chain(['0']).collect()
    }

    /// Returns the great-circle distance to another point in metres, by the haversine formula.
    pub(super) fn distance(self, other: Self) -> f64 {
        let half_sine = |a: f64, b: f64| ((b.to_radians() - a.to_radians()) / 2.0).sin();
        let east_west = half_sine(self.longitude, other.longitude);
        if east_west == 0.0 {
            return self.latitude_distance(other);
        }
        let north_south = half_sine(self.latitude, other.latitude);
        let cosines = self.latitude.to_radians().cos() * other.latitude.to_radians().cos();
        2.0 * EARTH_RADIUS * (north_south * north_south + cosines * east_west * east_west).sqrt().asin()
    }

    /// Returns the north-south distance to another point in metres.
    fn latitude_distance(self, other: Self) -> f64 {
        EARTH_RADIUS * (other.latitude.to_radians() - self.latitude.to_radians()).abs()
    }
}

impl Cell {
    fn number(self) -> u64 {
        interleave(self.row) | interleave(self.column) << 1
    }

    /// The cell of the finest grid that has this number.
    fn from_number(number: u64) -> Self {
        Self { column: deinterleave(number >> 1), row: deinterleave(number), steps: STEPS_MAX }
    }

    /// Returns the half-open range of the scores of all locations in this cell.
    fn score_range(self) -> (u64, u64) {
        let shift = 2 * (STEPS_MAX - self.steps);
        (self.number() << shift, (self.number() + 1) << shift)
    }

    /// Returns the west, east, south and north boundaries.
    fn bounds(self) -> (f64, f64, f64, f64) {
        let cells = f64::from(1_u32 << self.steps);
        let side = |index: f64, max: f64| -max + index / cells * (max + max);
        let column = f64::from(self.column);
        let row = f64::from(self.row);
        (
            side(column, LONGITUDE_MAX),
            side(column + 1.0, LONGITUDE_MAX),
            side(row, LATITUDE_MAX),
            side(row + 1.0, LATITUDE_MAX),
        )
    }

    /// Adds the score ranges of the parts of this cell that intersect the bounding box `within` (west, east, south, north).
    /// A cell that is only partly inside is subdivided, at most `divisions` times.
    fn add_score_ranges(self, within: (f64, f64, f64, f64), divisions: u32, ranges: &mut Vec<(u64, u64)>) {
        let (west, east, south, north) = self.bounds();
        let (box_west, box_east, box_south, box_north) = within;
        // Longitudes wrap around.
        let shifted = [-360.0, 0.0, 360.0].map(|offset| (west + offset, east + offset));
        let overlaps = shifted.iter().any(|&(west, east)| west <= box_east && east >= box_west);
        if !overlaps || south > box_north || north < box_south {
            return;
        }
        let is_contained = shifted.iter().any(|&(west, east)| west >= box_west && east <= box_east);
        if (is_contained && south >= box_south && north <= box_north) || divisions == 0 || self.steps == STEPS_MAX
        {
            let (from, to) = self.score_range();
            match ranges.last_mut() {
                Some((_, end)) if *end == from => *end = to,
                _ => ranges.push((from, to)),
            }
            return;
        }
        // Visit the quadrants in score order.
        for (column, row) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let part = Self { column: self.column * 2 + column, row: self.row * 2 + row, steps: self.steps + 1 };
            part.add_score_ranges(within, divisions - 1, ranges);
        }
    }

    /// Returns the cell at this offset in columns and rows, wrapping around at the edges.
    fn neighbour(self, columns: i32, rows: i32) -> Self {
        let last = (1 << self.steps) - 1;
        let column = self.column.wrapping_add_signed(columns) & last;
        Self { column, row: self.row.wrapping_add_signed(rows) & last, ..self }
    }
}

/// Interleaves the bits with zeros: bit i moves to bit 2i.
fn interleave(bits: u32) -> u64 {
    let masks = [(16, 0x0000_ffff_0000_ffff), (8, 0x00ff_00ff_00ff_00ff), (4, 0x0f0f_0f0f_0f0f_0f0f)];
    let masks = masks.into_iter().chain([(2, 0x3333_3333_3333_3333), (1, 0x5555_5555_5555_5555)]);
    masks.fold(u64::from(bits), |bits, (shift, mask)| (bits | bits << shift) & mask)
}

/// Extracts every other bit, starting with the lowest. The inverse of `interleave`.
fn deinterleave(bits: u64) -> u32 {
    let masks = [(1, 0x3333_3333_3333_3333), (2, 0x0f0f_0f0f_0f0f_0f0f), (4, 0x00ff_00ff_00ff_00ff)];
    let masks = masks.into_iter().chain([(8, 0x0000_ffff_0000_ffff), (16, 0x0000_0000_ffff_ffff)]);
    let even_bits = masks.fold(bits & 0x5555_5555_5555_5555, |bits, (shift, mask)| (bits | bits >> shift) & mask);
    u32::try_from(even_bits).unwrap_or_default()
}

impl Area {
    /// Returns the distance from `centre` to `point`, if `point` is inside the area.
    pub(super) fn distance(self, centre: Point, point: Point) -> Option<f64> {
        match self {
            Self::Circle { radius } => Some(centre.distance(point)).filter(|&distance| distance <= radius),
            Self::Box { width, height } => {
                let same_latitude = Point { latitude: point.latitude, ..centre };
                let is_within = centre.latitude_distance(point) <= height / 2.0
                    && point.distance(same_latitude) <= width / 2.0;
                is_within.then(|| centre.distance(point))
            }
        }
    }

    /// Returns score ranges that cover all locations in the area, and few outside it. The ranges around the centre come first.
    pub(super) fn score_ranges(self, centre: Point) -> Vec<(u64, u64)> {
        let (north_south, east_west, outer_radius) = match self {
            Self::Circle { radius } => (radius, radius, radius),
            Self::Box { width, height } => (height / 2.0, width / 2.0, f64::hypot(width / 2.0, height / 2.0)),
        };
        let north_south = (north_south / EARTH_RADIUS).to_degrees() + MARGIN_DEGREES;
        // The area spans the most degrees of longitude at its edge that is closest to a pole, so use that latitude.
        let east_west =
            longitude_span(east_west, (centre.latitude.abs() + north_south).min(LATITUDE_MAX)) + MARGIN_DEGREES;
        let bounds = (
            centre.longitude - east_west,
            centre.longitude + east_west,
            centre.latitude - north_south,
            centre.latitude + north_south,
        );
        // Start from an estimate, and coarsen the grid until a block of 3 × 3 cells covers the bounding box.
        let mut steps = steps_for_radius(outer_radius);
        while steps > 1 && !neighbours_cover(centre.cell(steps, LATITUDE_MAX), bounds) {
            steps -= 1;
        }
        let cell = centre.cell(steps, LATITUDE_MAX);
        let neighbours = [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];
        let neighbours = neighbours.map(|(columns, rows)| cell.neighbour(columns, rows));
        let mut ranges = Vec::new();
        for (index, cell) in neighbours.iter().enumerate() {
            // In a coarse grid, the same cell can be the neighbour on both sides.
            if !neighbours[..index].contains(cell) {
                cell.add_score_ranges(bounds, DIVISIONS_MAX, &mut ranges);
            }
        }
        ranges
    }
}

/// Returns the maximum difference in longitude, in degrees, between two points that are at most `metres` apart and no closer to a
/// pole than `latitude`.
fn longitude_span(metres: f64, latitude: f64) -> f64 {
    let half = (metres / EARTH_RADIUS / 2.0).min(FRAC_PI_2).sin() / latitude.to_radians().cos();
    2.0 * half.min(1.0).asin().to_degrees()
}

/// Finds the finest grid whose cells are at least `2 * radius` metres wide at the equator, and returns its number of steps.
/// The result is clamped to `1..=STEPS_MAX`.
fn steps_for_radius(radius: f64) -> u32 {
    let halvings = (MERCATOR_MAX / radius.max(f64::MIN_POSITIVE)).log2().floor();
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the value is clamped to a small range"
    )]
    let steps = halvings.clamp(1.0, f64::from(STEPS_MAX)) as u32;
    steps
}

/// Whether a cell and its eight neighbours cover this bounding box, ignoring any part of the box beyond ±`LATITUDE_MAX`.
fn neighbours_cover(cell: Cell, (west, east, south, north): (f64, f64, f64, f64)) -> bool {
    let (cell_west, cell_east, cell_south, cell_north) = cell.bounds();
    let width = cell_east - cell_west;
    let height = cell_north - cell_south;
    cell_west - width <= west
        && cell_east + width >= east
        && cell_south - height <= south.max(-LATITUDE_MAX)
        && cell_north + height >= north.min(LATITUDE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn scores_and_distances_match_redis() {
        let palermo = Point::new(13.361389, 38.115556).unwrap();
        assert_eq!(palermo.score(), 3479099956230698);
        let found = Point::from_score(3479099956230698.0);
        assert_eq!((found.longitude, found.latitude), (13.361389338970184, 38.1155563954963));
        assert_eq!(found.geohash(), "sqc8b49rny0");
        let catania = Point::from_score(3479447370796909.0);
        assert_eq!(format!("{:.4}", found.distance(catania)), "166274.1516");
        assert_eq!(Point::new(0.0, 85.1), None);
    }

    fn points() -> impl Strategy<Value = Point> {
        // Include points near the edges of the map and of cells.
        let longitude = prop_oneof![-180.0..=180.0_f64, 179.0..=180.0_f64, -180.0..=-179.0_f64, -0.1..=0.1_f64];
        let latitude = prop_oneof![-85.0..=85.0_f64, 80.0..=85.05_f64, -85.05..=-80.0_f64, -0.1..=0.1_f64];
        (longitude, latitude).prop_map(|(longitude, latitude)| Point { longitude, latitude })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]

        /// Every point in an area must be in one of its score ranges, and there must be few ranges.
        #[test]
        fn score_ranges_cover_every_point_in_the_area(
            centre in points(),
            metres in prop_oneof![0.0..100.0_f64, 100.0..100_000.0_f64, 100_000.0..25_000_000.0_f64],
            aspect_ratio in 0.01..1.0_f64,
            is_box in any::<bool>(),
            direction in (-1.0..1.0_f64, -1.0..1.0_f64),
        ) {
            let area = match is_box {
                true => Area::Box { width: metres, height: metres * aspect_ratio },
                false => Area::Circle { radius: metres },
            };
            let ranges = area.score_ranges(centre);
            prop_assert!(ranges.len() <= 100, "{} ranges", ranges.len());
            let degrees = (metres / EARTH_RADIUS).to_degrees();
            let east_west = degrees / centre.latitude.to_radians().cos().max(0.01);
            let longitude = centre.longitude + direction.0 * east_west;
            let longitude = (longitude + 540.0).rem_euclid(360.0) - 180.0;
            let latitude = (centre.latitude + direction.1 * degrees).clamp(-85.05, 85.05);
            let point = Point::from_score(Point { longitude, latitude }.score() as f64);
            if area.distance(centre, point).is_some() {
                let score = point.score();
                prop_assert!(ranges.iter().any(|(from, to)| (*from..*to).contains(&score)), "{point:?} {ranges:?}");
            }
        }
    }
}
