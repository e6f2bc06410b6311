//! Commands on sorted sets whose scores are points on the earth. Searches are in `geo_search.rs`.

use super::arguments::{double, refuse};
use super::geohash::GeoPoint;
use super::sorted_sets::{ZaddOptions, score_parsing_steps};
use super::typed::{ReadCost, read};
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, syntax};
use crate::api::resp::commands::spec::{O_LOG, ONE_KEY, Spec};
use crate::api::resp::reply::{LineReply, Reply};
use crate::api::resp::request::Request;
use crate::collections::SortedSet;

/// Each row is `Spec::new(name, arity, flag, key positions, parser)`; see `spec.rs`. A negative arity is a minimum. In a parser, `a` is the
/// arguments and `l` the size limits.
/// `costs` gives the CPU cost of parsing the command, from its length.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("geoadd", -5, "write", ONE_KEY, add)
        .about("geo", "3.2.0", O_LOG, "Adds members at given points, or moves them")
        .costs(score_parsing_steps),
    Spec::new("geopos", -2, "readonly", ONE_KEY, |a, l| reply_per_member(a, l, write_coordinates, |reply| reply.nil_array()))
        .about("geo", "3.2.0", O_LOG, "The longitude and latitude of members"),
    Spec::new("geohash", -2, "readonly", ONE_KEY, |a, l| reply_per_member(a, l, write_geohash, |reply| reply.nil()))
        .about("geo", "3.2.0", O_LOG, "The geohashes of members"),
    Spec::new("geodist", -4, "readonly", ONE_KEY, distance)
        .about("geo", "3.2.0", O_LOG, "The distance between two members"),
];

/// `GEOADD` takes a longitude, a latitude and a name for each member.
const WORDS_PER_MEMBER: usize = 3;

pub(super) fn read_point(options: &mut OptionReader<'_>) -> Result<GeoPoint, Refusal> {
    let (longitude, latitude) = (double(options.next_arg())?, double(options.next_arg())?);
    let point = GeoPoint { longitude, latitude };
    if point.is_on_map() {
        Ok(point)
    } else {
        refuse(&format!("invalid longitude,latitude pair {longitude:.6},{latitude:.6}"))
    }
}

/// How many meters one of this unit is.
pub(super) fn unit_meters(unit: &[u8]) -> Result<f64, Refusal> {
    match &*unit.to_ascii_lowercase() {
        b"m" => Ok(1.0),
        b"km" => Ok(1_000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1_609.34),
        _ => refuse("unsupported unit provided. please use M, KM, FT, MI"),
    }
}

pub(super) fn point_of(set: &SortedSet, member: &[u8]) -> Option<GeoPoint> {
    set.scores([member].into_iter()).pop().flatten().map(GeoPoint::of_score)
}

/// Replies with the longitude and the latitude, each with up to 17 decimals.
pub(super) fn write_coordinates(point: GeoPoint, reply: &mut Reply<'_>) {
    reply.array(2);
    for degrees in [point.longitude, point.latitude] {
        reply.line_of(
            LineReply::Double,
            format!("{degrees:.17}").trim_end_matches('0').trim_end_matches('.').as_bytes(),
        );
    }
}

pub(super) fn write_distance(distance: f64, reply: &mut Reply<'_>) {
    reply.bulk(format!("{distance:.4}").as_bytes());
}

fn write_geohash(point: GeoPoint, reply: &mut Reply<'_>) {
    reply.bulk(&point.geohash());
}

/// `GEOADD key [NX | XX] [CH] longitude latitude member ...`. It runs as a `ZADD` whose scores encode the points.
fn add(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (mut options, mut scores) = (OptionReader::new(args, 2), Vec::new());
    let [only_new, only_old, counts_changed] = options.flags(["NX", "XX", "CH"]);
    if options.remaining() == 0 || !options.remaining().is_multiple_of(WORDS_PER_MEMBER) || (only_new && only_old) {
        return Err(syntax());
    }
    while options.remaining() > 0 {
        scores.push(read_point(&mut options)?.score());
        // Skip the member. `ZaddOptions::request` finds it in `args`, as the last of each group of words.
        options.next_arg();
    }
    ZaddOptions { only_new, only_existing: only_old, counts_changed, ..ZaddOptions::default() }.request(
        args,
        limits,
        scores,
        WORDS_PER_MEMBER,
    )
}

/// Replies for each named member: with `write_point` if it has a point, and with `write_absent` otherwise.
fn reply_per_member(
    args: Args<'_>,
    limits: Limits<'_>,
    write_point: fn(GeoPoint, &mut Reply<'_>),
    write_absent: fn(&mut Reply<'_>),
) -> Result<Request, Refusal> {
    read(args, limits, ReadCost::Scan, move |set: &SortedSet, args, reply| {
        reply.array(args.len() - 2);
        for score in set.scores(args.from(2)) {
            match score {
                Some(score) => write_point(GeoPoint::of_score(score), reply),
                None => write_absent(reply),
            }
        }
    })
}

/// `GEODIST key member member [unit]`. The default unit is meters.
fn distance(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    if args.len() > 5 {
        return Err(syntax());
    }
    let meters_per_unit = args.from(4).next().map_or(Ok(1.0), unit_meters)?;
    read(args, limits, ReadCost::Scan, move |set, args, reply| {
        match point_of(set, args.at(2)).zip(point_of(set, args.at(3))) {
            Some((from, to)) => write_distance(from.distance(to) / meters_per_unit, reply),
            None => reply.nil(),
        }
    })
}
