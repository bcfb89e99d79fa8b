//! Places on earth as numbers of 52 bits, the same as Redis's, so that sorted sets go over in both directions.
//!
//! A grid divides the world by two in each direction and step. The bits of a column and a row in turn are the number of a cell, so that
//! all places in it have numbers that follow each other (G. M. Morton, 1966; Gustavo Niemeyer's geohash, 2008).

use std::f64::consts::FRAC_PI_2;

/// Divisions of the finest grid.
pub(super) const STEPS_MAX: u32 = 26;
/// Ends of the world; Web Mercator leaves out the poles.
const LONGITUDE_MAX: f64 = 180.0;
const LATITUDE_MAX: f64 = 85.051_128_78;
/// In metres: the mean radius for WGS 84, and half of the width of the projected world.
const EARTH_RADIUS: f64 = 6_372_797.560_856;
const MERCATOR_MAX: f64 = 20_037_726.37;

/// How often a cell is divided that lies only partly in what is searched.
const DIVISIONS_MAX: u32 = 3;
/// More than what is lost by rounding, in degrees: a tenth of a millimetre.
const DEGREES_ROUNDED: f64 = 1e-9;

/// A point on the earth, in degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Point {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

/// What is searched around a place, in metres.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Area {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
}

/// A cell of the grid of so many steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cell {
    column: u32,
    row: u32,
    steps: u32,
}

impl Point {
    /// `None`: it is outside of the map.
    pub(super) fn new(longitude: f64, latitude: f64) -> Option<Self> {
        let is_inside = longitude.abs() <= LONGITUDE_MAX && latitude.abs() <= LATITUDE_MAX;
        is_inside.then_some(Self { longitude, latitude })
    }

    /// The number as which it is stored.
    pub(super) fn score(self) -> u64 {
        self.cell(STEPS_MAX, LATITUDE_MAX).number()
    }

    /// The place of a number: the middle of its cell.
    pub(super) fn of_score(score: f64) -> Self {
        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "other scores are somewhere, too"
        )]
        let (west, east, south, north) = Cell::of_number(score as u64).sides();
        Self {
            longitude: f64::midpoint(west, east).clamp(-LONGITUDE_MAX, LONGITUDE_MAX),
            latitude: f64::midpoint(south, north).clamp(-LATITUDE_MAX, LATITUDE_MAX),
        }
    }

    fn cell(self, steps: u32, latitude_max: f64) -> Cell {
        let cells = f64::from(1_u32 << steps);
        // The last cell has its far end, too.
        let cell = |at: f64, max: f64| ((at + max) / (max + max) * cells).min(cells - 1.0);
        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "no more than the cells there are"
        )]
        let [column, row] =
            [cell(self.longitude, LONGITUDE_MAX), cell(self.latitude, latitude_max)].map(|cell| cell as u32);
        Cell { column, row, steps }
    }

    /// Eleven letters by which the place is known elsewhere: there, the grid reaches up to the poles.
    pub(super) fn geohash(self) -> String {
        const LETTERS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let number = self.cell(STEPS_MAX, 90.0).number();
        // 52 bits are ten letters, and two bits that Redis leaves out.
        let letter =
            |at: u32| char::from(LETTERS[usize::try_from(number >> (47 - 5 * at) & 0x1f).unwrap_or_default()]);
        (0..10).map(letter).chain(['0']).collect()
    }

    /// Metres to another place, on a sphere (the haversine formula).
    pub(super) fn distance(self, other: Self) -> f64 {
        let half_sine = |one: f64, other: f64| ((other.to_radians() - one.to_radians()) / 2.0).sin();
        let across = half_sine(self.longitude, other.longitude);
        if across == 0.0 {
            return self.distance_north(other);
        }
        let up = half_sine(self.latitude, other.latitude);
        let cosines = self.latitude.to_radians().cos() * other.latitude.to_radians().cos();
        2.0 * EARTH_RADIUS * (up * up + cosines * across * across).sqrt().asin()
    }

    /// Metres between the latitudes of two places.
    fn distance_north(self, other: Self) -> f64 {
        EARTH_RADIUS * (other.latitude.to_radians() - self.latitude.to_radians()).abs()
    }
}

impl Cell {
    fn number(self) -> u64 {
        spread(self.row) | spread(self.column) << 1
    }

    /// The cell of the finest grid that has this number.
    fn of_number(number: u64) -> Self {
        Self { column: gathered(number >> 1), row: gathered(number), steps: STEPS_MAX }
    }

    /// The scores of all places in it: from the first on, up to the second.
    fn scores(self) -> (u64, u64) {
        let below = 2 * (STEPS_MAX - self.steps);
        (self.number() << below, (self.number() + 1) << below)
    }

    /// West, east, south and north.
    fn sides(self) -> (f64, f64, f64, f64) {
        let cells = f64::from(1_u32 << self.steps);
        let side = |at: f64, max: f64| -max + at / cells * (max + max);
        let (column, row) = (f64::from(self.column), f64::from(self.row));
        (
            side(column, LONGITUDE_MAX),
            side(column + 1.0, LONGITUDE_MAX),
            side(row, LATITUDE_MAX),
            side(row + 1.0, LATITUDE_MAX),
        )
    }

    /// Adds the ranges of scores of the parts that reach within these sides. Parts that are not wholly within are divided further.
    fn add_scores(self, within: (f64, f64, f64, f64), divisions: u32, ranges: &mut Vec<(u64, u64)>) {
        let (west, east, south, north) = self.sides();
        // The world is round.
        let turned = [-360.0, 0.0, 360.0].map(|turn| (west + turn, east + turn));
        let is_met = turned.iter().any(|&(west, east)| west <= within.1 && east >= within.0);
        if !is_met || south > within.3 || north < within.2 {
            return;
        }
        let is_whole = turned.iter().any(|&(west, east)| west >= within.0 && east <= within.1);
        if (is_whole && south >= within.2 && north <= within.3) || divisions == 0 || self.steps == STEPS_MAX {
            let (from, to) = self.scores();
            match ranges.last_mut() {
                Some((_, end)) if *end == from => *end = to,
                _ => ranges.push((from, to)),
            }
            return;
        }
        // In the order of their scores.
        for (column, row) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let part = Self { column: self.column * 2 + column, row: self.row * 2 + row, steps: self.steps + 1 };
            part.add_scores(within, divisions - 1, ranges);
        }
    }

    /// The cell so many columns and rows away. The world is round.
    fn beside(self, columns: i32, rows: i32) -> Self {
        let last = (1 << self.steps) - 1;
        let column = self.column.wrapping_add_signed(columns) & last;
        Self { column, row: self.row.wrapping_add_signed(rows) & last, ..self }
    }
}

/// Puts a zero before each bit.
fn spread(bits: u32) -> u64 {
    let steps = [(16, 0x0000_ffff_0000_ffff), (8, 0x00ff_00ff_00ff_00ff), (4, 0x0f0f_0f0f_0f0f_0f0f)];
    let steps = steps.into_iter().chain([(2, 0x3333_3333_3333_3333), (1, 0x5555_5555_5555_5555)]);
    steps.fold(u64::from(bits), |bits, (by, mask)| (bits | bits << by) & mask)
}

/// Every other bit, from the lowest on.
fn gathered(bits: u64) -> u32 {
    let steps = [(1, 0x3333_3333_3333_3333), (2, 0x0f0f_0f0f_0f0f_0f0f), (4, 0x00ff_00ff_00ff_00ff)];
    let steps = steps.into_iter().chain([(8, 0x0000_ffff_0000_ffff), (16, 0x0000_0000_ffff_ffff)]);
    let gathered = steps.fold(bits & 0x5555_5555_5555_5555, |bits, (by, mask)| (bits | bits >> by) & mask);
    u32::try_from(gathered).unwrap_or_default()
}

impl Area {
    /// The distance to a place, if that is within the area around another.
    pub(super) fn distance(self, middle: Point, point: Point) -> Option<f64> {
        match self {
            Self::Circle { radius } => Some(middle.distance(point)).filter(|&distance| distance <= radius),
            Self::Box { width, height } => {
                let across = Point { latitude: point.latitude, ..middle };
                let is_within =
                    middle.distance_north(point) <= height / 2.0 && point.distance(across) <= width / 2.0;
                is_within.then(|| middle.distance(point))
            }
        }
    }

    /// Ranges of scores that together have all places of the area, and few others. Those around its middle come first.
    pub(super) fn scores(self, middle: Point) -> Vec<(u64, u64)> {
        let (up, across, reach) = match self {
            Self::Circle { radius } => (radius, radius, radius),
            Self::Box { width, height } => (height / 2.0, width / 2.0, f64::hypot(width / 2.0, height / 2.0)),
        };
        let up = (up / EARTH_RADIUS).to_degrees() + DEGREES_ROUNDED;
        // Degrees are shortest on the parallel that is next to a pole.
        let across = degrees_across(across, (middle.latitude.abs() + up).min(LATITUDE_MAX)) + DEGREES_ROUNDED;
        let sides =
            (middle.longitude - across, middle.longitude + across, middle.latitude - up, middle.latitude + up);
        // The finest grid of which three cells in each direction reach as far.
        let mut steps = steps(reach);
        while steps > 1 && !reaches(middle.cell(steps, LATITUDE_MAX), sides) {
            steps -= 1;
        }
        let cell = middle.cell(steps, LATITUDE_MAX);
        let around = [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];
        let around = around.map(|(columns, rows)| cell.beside(columns, rows));
        let mut ranges = Vec::new();
        for (at, cell) in around.iter().enumerate() {
            // Of a coarse grid, a cell is beside another on both sides.
            if !around[..at].contains(cell) {
                cell.add_scores(sides, DIVISIONS_MAX, &mut ranges);
            }
        }
        ranges
    }
}

/// Most degrees of longitude between two places that are no further apart, and not nearer to a pole than this.
fn degrees_across(metres: f64, latitude: f64) -> f64 {
    let half = (metres / EARTH_RADIUS / 2.0).min(FRAC_PI_2).sin() / latitude.to_radians().cos();
    2.0 * half.min(1.0).asin().to_degrees()
}

/// How fine a grid can be for cells of so many metres.
fn steps(metres: f64) -> u32 {
    let halvings = (MERCATOR_MAX / metres.max(f64::MIN_POSITIVE)).log2().floor();
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "within these bounds")]
    let steps = halvings.clamp(1.0, f64::from(STEPS_MAX)) as u32;
    steps
}

/// Whether a cell and those around it reach these sides, or the end of the map.
fn reaches(cell: Cell, (west, east, south, north): (f64, f64, f64, f64)) -> bool {
    let (from_west, to_east, from_south, to_north) = cell.sides();
    let (width, height) = (to_east - from_west, to_north - from_south);
    from_west - width <= west
        && to_east + width >= east
        && from_south - height <= south.max(-LATITUDE_MAX)
        && to_north + height >= north.min(LATITUDE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn numbers_are_those_of_redis() {
        let palermo = Point::new(13.361389, 38.115556).unwrap();
        assert_eq!(palermo.score(), 3479099956230698);
        let found = Point::of_score(3479099956230698.0);
        assert_eq!((found.longitude, found.latitude), (13.361389338970184, 38.1155563954963));
        assert_eq!(found.geohash(), "sqc8b49rny0");
        let catania = Point::of_score(3479447370796909.0);
        assert_eq!(format!("{:.4}", found.distance(catania)), "166274.1516");
        assert_eq!(Point::new(0.0, 85.1), None);
    }

    fn points() -> impl Strategy<Value = Point> {
        // Near the edges of the map and of cells, too.
        let longitude = prop_oneof![-180.0..=180.0_f64, 179.0..=180.0_f64, -180.0..=-179.0_f64, -0.1..=0.1_f64];
        let latitude = prop_oneof![-85.0..=85.0_f64, 80.0..=85.05_f64, -85.05..=-80.0_f64, -0.1..=0.1_f64];
        (longitude, latitude).prop_map(|(longitude, latitude)| Point { longitude, latitude })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]

        /// What is within an area is within its ranges, of which there are few.
        #[test]
        fn no_place_of_an_area_is_missed(
            middle in points(),
            metres in prop_oneof![0.0..100.0_f64, 100.0..100_000.0_f64, 100_000.0..25_000_000.0_f64],
            flat in 0.01..1.0_f64,
            is_box in any::<bool>(),
            direction in (-1.0..1.0_f64, -1.0..1.0_f64),
        ) {
            let area = match is_box {
                true => Area::Box { width: metres, height: metres * flat },
                false => Area::Circle { radius: metres },
            };
            let ranges = area.scores(middle);
            prop_assert!(ranges.len() <= 100, "{} ranges", ranges.len());
            let degrees = (metres / EARTH_RADIUS).to_degrees();
            let across = degrees / middle.latitude.to_radians().cos().max(0.01);
            let longitude = middle.longitude + direction.0 * across;
            let longitude = (longitude + 540.0).rem_euclid(360.0) - 180.0;
            let latitude = (middle.latitude + direction.1 * degrees).clamp(-85.05, 85.05);
            let point = Point::of_score(Point { longitude, latitude }.score() as f64);
            if area.distance(middle, point).is_some() {
                let score = point.score();
                prop_assert!(ranges.iter().any(|(from, to)| (*from..*to).contains(&score)), "{point:?} {ranges:?}");
            }
        }
    }
}
