//! Geospatial commands, such as GEOADD and GEOSEARCH. Locations are members of sorted sets, with geohashes as their scores.

use super::geohash::{Area, Point};
use super::sorted_sets::{NOT_FLOAT, parse_float, store_members, zadd};
use crate::catalogue::table::Id;
use crate::keyspace::Store;
use crate::protocol::error::{CommandError, excerpt};
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::encoding::sorted_set::Members;
use crate::types::sorted_set::SortedSet;
use bytes::Bytes;

const UNKNOWN_MEMBER: CommandError = CommandError::Fixed("ERR could not decode requested zset member");

fn parse_number(text: &Bytes, error: &'static str) -> Result<f64, CommandError> {
    parse_float(text).ok_or(CommandError::Fixed(error))
}

/// Parses a longitude and a latitude.
fn parse_point(longitude: &Bytes, latitude: &Bytes) -> Result<Point, CommandError> {
    let (longitude, latitude) =
        (parse_float(longitude).ok_or(NOT_FLOAT)?, parse_float(latitude).ok_or(NOT_FLOAT)?);
    Point::new(longitude, latitude).ok_or_else(|| {
        CommandError::Other(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"))
    })
}

/// Parses the name of a unit, and returns the unit's length in metres.
fn parse_unit(name: &Bytes) -> Result<f64, CommandError> {
    match name.to_ascii_lowercase().as_slice() {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => Err(CommandError::Fixed("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

/// Returns the ZADD that is equivalent to a GEOADD.
fn to_zadd(arguments: &[Bytes]) -> Result<Vec<Bytes>, CommandError> {
    let is_option = |word: &&Bytes| [&b"nx"[..], b"xx", b"ch"].contains(&word.to_ascii_lowercase().as_slice());
    let option_count = arguments[2..].iter().take_while(is_option).count();
    let (options, points) = arguments[2..].split_at(option_count);
    let has = |name: &[u8]| options.iter().any(|option| option.eq_ignore_ascii_case(name));
    if !points.len().is_multiple_of(3) || (has(b"nx") && has(b"xx")) {
        return Err(CommandError::Syntax);
    }
    let mut zadd_arguments = vec![Bytes::from_static(b"zadd"), arguments[1].clone()];
    zadd_arguments.extend_from_slice(options);
    for [longitude, latitude, member] in points.as_chunks::<3>().0 {
        zadd_arguments.extend([parse_point(longitude, latitude)?.score().to_string().into(), member.clone()]);
    }
    Ok(zadd_arguments)
}

/// `GEOADD key [NX | XX] [CH] longitude latitude member [longitude latitude member …]`
pub(crate) async fn geoadd(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    zadd(store, &to_zadd(arguments)?).await
}

/// Returns the location of each member, or `None` for a member that does not exist.
async fn points(store: &Store<'_>, key: &Bytes, members: &[Bytes]) -> Result<Vec<Option<Point>>, CommandError> {
    let scores = SortedSet::open(store, key).await?.scores(members).await?;
    Ok(scores.into_iter().map(|score| score.map(Point::from_score)).collect())
}

fn coordinates_reply(point: Point) -> Reply {
    Reply::Array(vec![Reply::Double(point.longitude), Reply::Double(point.latitude)])
}

/// `GEOPOS key [member …]`
pub(crate) async fn geopos(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let points = points(store, &arguments[1], &arguments[2..]).await?.into_iter();
    Ok(Reply::Array(points.map(|point| point.map_or(Reply::NullArray, coordinates_reply)).collect()))
}

/// `GEOHASH key [member …]`
pub(crate) async fn geohash(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let points = points(store, &arguments[1], &arguments[2..]).await?.into_iter();
    Ok(Reply::Array(points.map(|point| point.map_or(Reply::Null, |point| Reply::Text(point.geohash()))).collect()))
}

/// `GEODIST key member member [M | KM | FT | MI]`
pub(crate) async fn geodist(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let unit_metres = match &arguments[4..] {
        [] => 1.0,
        [unit] => parse_unit(unit)?,
        _ => return Err(CommandError::Syntax),
    };
    Ok(match points(store, &arguments[1], &arguments[2..4]).await?[..] {
        [Some(a), Some(b)] => distance_reply(a.distance(b) / unit_metres),
        _ => Reply::Null,
    })
}

fn distance_reply(distance: f64) -> Reply {
    Reply::Text(format!("{distance:.4}"))
}

/// The parsed options of a geospatial search.
#[derive(Default)]
struct Search<'a> {
    centre: Option<Point>,
    /// Whether the centre was given as a member. If so, `centre` is that member's location, or `None` if the key does not exist.
    from_member: bool,
    area: Option<Area>,
    /// The length in metres of the unit for returned distances.
    unit_metres: f64,
    /// The sort order, if one was requested: `true` for ASC, and `false` for DESC.
    nearest_first: Option<bool>,
    count: Option<usize>,
    /// Whether the search stops as soon as it has found `count` members (ANY), even if they are not the nearest.
    any: bool,
    with_distance: bool,
    with_hash: bool,
    with_coordinates: bool,
    /// The key in which to store the matches, instead of returning them.
    destination: Option<&'a Bytes>,
    /// Whether the stored scores are distances (STOREDIST) instead of geohashes.
    stores_distances: bool,
}

impl<'a> Search<'a> {
    fn set_circle(&mut self, radius: &Bytes, unit: &Bytes) -> Result<(), CommandError> {
        let radius = parse_number(radius, "ERR need numeric radius")?;
        if radius < 0.0 {
            return Err(CommandError::Fixed("ERR radius cannot be negative"));
        }
        self.unit_metres = parse_unit(unit)?;
        self.area = Some(Area::Circle { radius: radius * self.unit_metres });
        Ok(())
    }

    fn set_box(&mut self, width: &Bytes, height: &Bytes, unit: &Bytes) -> Result<(), CommandError> {
        let width = parse_number(width, "ERR need numeric width")?;
        let height = parse_number(height, "ERR need numeric height")?;
        if width < 0.0 || height < 0.0 {
            return Err(CommandError::Fixed("ERR height or width cannot be negative"));
        }
        self.unit_metres = parse_unit(unit)?;
        self.area = Some(Area::Box { width: width * self.unit_metres, height: height * self.unit_metres });
        Ok(())
    }

    async fn set_centre_member(&mut self, set: &mut SortedSet<'_>, member: &Bytes) -> Result<(), CommandError> {
        self.from_member = true;
        if set.len() > 0 {
            self.centre = Some(Point::from_score(set.score(member).await?.ok_or(UNKNOWN_MEMBER)?));
        }
        Ok(())
    }

    /// Parses the options of all search commands. `id` identifies the command. Only GEOSEARCH and GEOSEARCHSTORE accept the
    /// options that define the centre and the area.
    async fn parse(
        &mut self,
        set: &mut SortedSet<'_>,
        id: Id,
        mut options: &'a [Bytes],
    ) -> Result<(), CommandError> {
        let is_geosearch = matches!(id, Id::Geosearch | Id::Geosearchstore);
        let may_store = matches!(id, Id::Georadius | Id::Georadiusbymember);
        let mut has_radius = false;
        let mut has_box = false;
        while let [option, rest @ ..] = options {
            options = rest;
            match (option.to_ascii_lowercase().as_slice(), rest) {
                (b"withdist", _) => self.with_distance = true,
                (b"withhash", _) => self.with_hash = true,
                (b"withcoord", _) => self.with_coordinates = true,
                (b"any", _) => self.any = true,
                (b"asc", _) => self.nearest_first = Some(true),
                (b"desc", _) => self.nearest_first = Some(false),
                (b"storedist", _) if id == Id::Geosearchstore => self.stores_distances = true,
                (b"count", [count, rest @ ..]) => {
                    let count = integer(count).ok_or(CommandError::NotInteger)?;
                    let count = usize::try_from(count).ok().filter(|&count| count > 0);
                    self.count = Some(count.ok_or(CommandError::Fixed("ERR COUNT must be > 0"))?);
                    options = rest;
                }
                (name @ (b"store" | b"storedist"), [key, rest @ ..]) if may_store => {
                    self.destination = Some(key);
                    self.stores_distances = name == b"storedist";
                    options = rest;
                }
                (b"frommember", [member, rest @ ..])
                    if is_geosearch && (self.centre.is_none() || self.from_member) =>
                {
                    self.set_centre_member(set, member).await?;
                    options = rest;
                }
                (b"fromlonlat", [longitude, latitude, rest @ ..]) if is_geosearch && !self.from_member => {
                    self.centre = Some(parse_point(longitude, latitude)?);
                    options = rest;
                }
                (b"byradius", [radius, unit, rest @ ..]) if is_geosearch && !has_box => {
                    self.set_circle(radius, unit)?;
                    has_radius = true;
                    options = rest;
                }
                (b"bybox", [width, height, unit, rest @ ..]) if is_geosearch && !has_radius => {
                    self.set_box(width, height, unit)?;
                    has_box = true;
                    options = rest;
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(())
    }

    /// Fails if required options are missing or options conflict.
    fn check(&self, id: Id, command_name: &Bytes) -> Result<(), CommandError> {
        let error = |text: String| Err(CommandError::Other(format!("ERR {text}")));
        if self.destination.is_some() && (self.with_distance || self.with_hash || self.with_coordinates) {
            let form = if id == Id::Geosearchstore { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            return error(format!("{form} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"));
        }
        if matches!(id, Id::Geosearch | Id::Geosearchstore) {
            let command_name = excerpt(Some(command_name));
            if self.centre.is_none() && !self.from_member {
                return error(format!(
                    "exactly one of FROMMEMBER or FROMLONLAT can be specified for {command_name}"
                ));
            }
            if self.area.is_none() {
                return error(format!("exactly one of BYRADIUS and BYBOX can be specified for {command_name}"));
            }
        }
        if self.any && self.count.is_none() {
            return error(String::from("the ANY argument requires COUNT argument"));
        }
        Ok(())
    }

    /// Returns the matching members in the requested order.
    async fn find(&self, set: &mut SortedSet<'_>, bytes_max: usize) -> Result<Vec<Match>, CommandError> {
        let (Some(centre), Some(area)) = (self.centre, self.area) else { return Ok(Vec::new()) };
        let matches_max = self.count.filter(|_| self.any).unwrap_or(usize::MAX);
        let mut results = Vec::new();
        let mut bytes = 0;
        // Returns whether to continue the search. `area.distance` is `None` for a point outside the area.
        let visit = |member: Bytes, score: f64| {
            let point = Point::from_score(score);
            if let Some(distance) = area.distance(centre, point) {
                bytes += member.len();
                results.push(Match { member, score, point, distance });
            }
            CommandError::check_elements(bytes, size_of_val(&results[..]), bytes_max)
                .map(|()| results.len() < matches_max)
        };
        set.visit_score_ranges(&area.score_ranges(centre), visit).await?;
        // COUNT without ANY implies ascending order.
        match self.nearest_first.or_else(|| (self.count.is_some() && !self.any).then_some(true)) {
            Some(true) => results.sort_by(|a, b| a.distance.total_cmp(&b.distance)),
            Some(false) => results.sort_by(|a, b| b.distance.total_cmp(&a.distance)),
            None => {}
        }
        results.truncate(self.count.unwrap_or(usize::MAX));
        Ok(results)
    }

    fn reply(&self, found: Match) -> Reply {
        let Match { member, score, point, distance } = found;
        let member = Reply::Bulk(member);
        #[allow(clippy::cast_possible_truncation, reason = "geohash scores have only 52 bits")]
        let details = [
            self.with_distance.then(|| distance_reply(distance / self.unit_metres)),
            self.with_hash.then_some(Reply::Integer(score as i64)),
            self.with_coordinates.then(|| coordinates_reply(point)),
        ];
        if details.iter().all(Option::is_none) {
            return member;
        }
        Reply::Array(std::iter::once(member).chain(details.into_iter().flatten()).collect())
    }
}

/// A member within the area.
struct Match {
    member: Bytes,
    score: f64,
    point: Point,
    /// In metres.
    distance: f64,
}

/// Executes one of these commands, which `id` identifies:
///
/// * `GEOSEARCH key <FROMMEMBER member | FROMLONLAT longitude latitude> <BYRADIUS radius unit | BYBOX width height unit> [ASC | DESC]
///   [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]`
/// * `GEOSEARCHSTORE destination key … [STOREDIST]`
/// * `GEORADIUS key longitude latitude radius unit … [STORE key | STOREDIST key]`, and `GEORADIUS_RO`
/// * `GEORADIUSBYMEMBER key member radius unit …`, and `GEORADIUSBYMEMBER_RO`
pub(crate) async fn search(store: &Store<'_>, id: Id, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let (key_index, first_option_index) = match id {
        Id::Geosearch => (1, 2),
        Id::Geosearchstore => (2, 3),
        Id::Georadius | Id::GeoradiusRo => (1, 6),
        // GEORADIUSBYMEMBER and its read-only variant.
        _ => (1, 5),
    };
    let mut set = SortedSet::open(store, &arguments[key_index]).await?;
    let mut search = Search::default();
    match id {
        Id::Geosearch => {}
        Id::Geosearchstore => search.destination = Some(&arguments[1]),
        Id::Georadius | Id::GeoradiusRo => {
            search.centre = Some(parse_point(&arguments[2], &arguments[3])?);
            search.set_circle(&arguments[4], &arguments[5])?;
        }
        _ => {
            search.set_centre_member(&mut set, &arguments[2]).await?;
            // As in Redis, the radius and the unit are not validated if the key does not exist.
            if set.len() > 0 {
                search.set_circle(&arguments[3], &arguments[4])?;
            }
        }
    }
    search.parse(&mut set, id, &arguments[first_option_index..]).await?;
    search.check(id, &arguments[0])?;
    let found = search.find(&mut set, store.limits().connection_reply_bytes_max).await?;
    let Some(destination) = search.destination else {
        return Ok(Reply::Array(found.into_iter().map(|found| search.reply(found)).collect()));
    };
    let score =
        |found: &Match| if search.stores_distances { found.distance / search.unit_metres } else { found.score };
    let members: Members = found.into_iter().map(|found| (found.member.clone(), score(&found))).collect();
    store_members(store, destination, members).await
}
