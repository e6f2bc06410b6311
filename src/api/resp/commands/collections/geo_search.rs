//! `GEOSEARCH`, and its older forms `GEORADIUS` and `GEORADIUSBYMEMBER`. They search a sorted set whose scores encode positions
//! (`geohash.rs`). A search reads a few ranges of scores that cover its area, and checks the distance of each member in them.
//!
//! The search runs in a `Workspace`: its access to rows, and to the budgets of CPU time and memory that it is charged to.

use std::ops::{ControlFlow, Range};

use self::GeoSyntax::{AroundMember, AroundPoint, Keywords};
use super::arguments::{abs_as_usize, double_or_error, refuse};
use super::geo::{point_of, read_point, unit_meters, write_coordinates, write_distance};
use super::geohash::{GeoArea, GeoPoint};
use super::typed::{ELEMENT_MEMORY_BYTES, RunResult, command_fn};
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::commands::spec::{O_LENGTH, ONE_KEY, Spec, TWO_KEYS};
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::api::resp::workspace::Workspace;
use crate::collections::{Collection as _, SortedSet};

/// Each row reads `Spec::new(name, arity, flag, key positions, parser).about(group, first Redis version, complexity, summary)`. The arity
/// counts the command's name, and a negative one is a minimum. A parser takes the arguments `a` and the size limits `l`.
/// The last argument of `search` says whether the command stores its result, or may do so.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("geosearch", -7, "readonly", ONE_KEY, |a, l| search(a, l, Keywords, false))
        .about("geo", "6.2.0", O_LENGTH, "The members within a circle or a box"),
    Spec::new("geosearchstore", -8, "write", TWO_KEYS, |a, l| search(a, l, Keywords, true))
        .about("geo", "6.2.0", O_LENGTH, "Sets a key to the members within a circle or a box"),
    Spec::new("georadius", -6, "write", ONE_KEY, |a, l| search(a, l, AroundPoint, true))
        .about("geo", "3.2.0", O_LENGTH, "The members around a point, which it may store")
        .may_store(6),
    Spec::new("georadius_ro", -6, "readonly", ONE_KEY, |a, l| search(a, l, AroundPoint, false))
        .about("geo", "3.2.10", O_LENGTH, "The members around a point"),
    Spec::new("georadiusbymember", -5, "write", ONE_KEY, |a, l| search(a, l, AroundMember, true))
        .about("geo", "3.2.0", O_LENGTH, "The members around another, which it may store")
        .may_store(5),
    Spec::new("georadiusbymember_ro", -5, "readonly", ONE_KEY, |a, l| search(a, l, AroundMember, false))
        .about("geo", "3.2.10", O_LENGTH, "The members around another"),
];

/// Sorting a match, and replying with it or storing it, is charged like this many plain elements.
const ELEMENTS_PER_MATCH: usize = 4;

/// How a command gives its center: by position as `GEORADIUS` and `GEORADIUSBYMEMBER` do, or after keywords as `GEOSEARCH` does.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GeoSyntax {
    AroundPoint,
    AroundMember,
    Keywords,
}

/// The index of the argument that names the searched set. `GEOSEARCHSTORE` names its target before that.
fn source_index(form: GeoSyntax, writes: bool) -> usize {
    if form == Keywords && writes { 2 } else { 1 }
}

/// A member that lies in the searched area.
#[derive(Clone, Copy)]
struct GeoMatch {
    /// From the center, in the requested unit.
    distance: f64,
    /// Its index in the sorted set.
    rank: usize,
}

#[derive(Default)]
struct GeoSearch<'a> {
    /// The center is one of these two.
    point: Option<GeoPoint>,
    member: Option<&'a [u8]>,
    area: Option<GeoArea>,
    unit_meters: f64,
    with_distance: bool,
    with_hash: bool,
    with_coordinates: bool,
    /// `None` if no order is asked for.
    is_descending: Option<bool>,
    count: Option<usize>,
    /// `ANY`: stop at the first `count` matches, instead of returning the nearest.
    takes_any: bool,
    /// The key that the result is stored in.
    target: Option<&'a [u8]>,
    /// `STOREDIST`: the stored scores are distances instead of positions.
    stores_distance: bool,
}

/// `writes` is true for the commands that store their result, or may do so.
fn search(args: Args<'_>, limits: Limits<'_>, form: GeoSyntax, writes: bool) -> Result<Request, Refusal> {
    let source = limits.key(args.at(source_index(form, writes)))?;
    // The arguments are parsed twice. This first pass only finds the target key, and ignores errors: a wrong type or an unknown member must
    // be reported before errors in later arguments, and that needs the value.
    let mut first_pass = GeoSearch::default();
    let is_valid = first_pass.parse(args, form, writes, false).is_ok();
    let target = match first_pass.target {
        Some(key) if is_valid => Some(limits.key(key)?),
        _ => None,
    };
    let keys = (source.clone(), target.clone());
    let run = command_fn(args, move |args, workspace, reply| {
        let (set, mut search) = (workspace.open::<SortedSet>(&source)?, GeoSearch::default());
        let parsed = search.parse(args, form, writes, !set.is_empty());
        let center = search.point.or_else(|| point_of(&set, search.member?));
        if center.is_none() && search.member.is_some() && !set.is_empty() {
            return refuse("could not decode requested zset member");
        }
        parsed?;
        let found = search.find(&set, center.unwrap_or_default(), workspace)?;
        workspace.charge_elements(ELEMENTS_PER_MATCH * found.len())?;
        let Some(target) = &target else {
            search.answer(&set, &found, reply);
            return Ok(());
        };
        let entry = |GeoMatch { distance, rank }| {
            if search.stores_distance { (distance, set.name(rank)) } else { set.entry(rank) }
        };
        let event = if form == Keywords { "geosearchstore" } else { "georadiusstore" };
        workspace.store_result_and_reply(target, &SortedSet::default().with(found.into_iter().map(entry)), event, reply)
    });
    Ok(match keys {
        (source, Some(target)) => Request::atomic(vec![source, target], run),
        (source, None) => Request::query([source], run),
    })
}

impl<'a> GeoSearch<'a> {
    /// Parses the arguments after the source key. `has_members` says whether that key has a value. On an error, keeps the options that were
    /// parsed before it.
    fn parse(&mut self, args: Args<'a>, form: GeoSyntax, writes: bool, has_members: bool) -> Result<(), Refusal> {
        let mut options = OptionReader::new(args, source_index(form, writes) + 1);
        match form {
            Keywords => self.target = writes.then(|| args.at(1)),
            AroundPoint => self.point = Some(read_point(&mut options)?),
            AroundMember => self.member = Some(options.next_arg()),
        }
        if form != Keywords {
            let circle = self.parse_circle(&mut options);
            // Redis does not validate the radius around a member if the key has no value.
            if form == AroundPoint || has_members {
                circle?;
            }
        }
        while options.remaining() > 0 {
            let is_center_or_area = form == Keywords && self.parse_center_or_area(&mut options)?;
            if !is_center_or_area {
                self.parse_option(&mut options, form, writes)?;
            }
        }
        self.check(form, &String::from_utf8_lossy(args.at(0)))
    }

    /// Reads a radius and its unit.
    fn parse_circle(&mut self, options: &mut OptionReader<'_>) -> Result<(), Refusal> {
        let (radius, unit) = (options.next_arg(), options.next_arg());
        let radius = double_or_error(radius, "need numeric radius")?;
        self.unit_meters = if radius < 0.0 { refuse("radius cannot be negative") } else { unit_meters(unit) }?;
        self.area = Some(GeoArea::Circle { radius: radius * self.unit_meters });
        Ok(())
    }

    /// Parses a center or an area. Returns false if neither is next.
    fn parse_center_or_area(&mut self, options: &mut OptionReader<'a>) -> Result<bool, Refusal> {
        if self.point.is_none() && options.take_with_operands("FROMMEMBER", 1) {
            self.member = Some(options.next_arg());
        } else if self.member.is_none() && options.take_with_operands("FROMLONLAT", 2) {
            self.point = Some(read_point(options)?);
        } else if !matches!(self.area, Some(GeoArea::Rectangle { .. })) && options.take_with_operands("BYRADIUS", 2) {
            self.parse_circle(options)?;
        } else if !matches!(self.area, Some(GeoArea::Circle { .. })) && options.take_with_operands("BYBOX", 3) {
            let width = double_or_error(options.next_arg(), "need numeric width")?;
            let height = double_or_error(options.next_arg(), "need numeric height")?;
            if width.min(height) < 0.0 {
                return refuse("height or width cannot be negative");
            }
            self.unit_meters = unit_meters(options.next_arg())?;
            self.area = Some(GeoArea::Rectangle { width: width * self.unit_meters, height: height * self.unit_meters });
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn parse_option(&mut self, options: &mut OptionReader<'a>, form: GeoSyntax, writes: bool) -> Result<(), Refusal> {
        match &*options.next_arg().to_ascii_lowercase() {
            b"withdist" => self.with_distance = true,
            b"withhash" => self.with_hash = true,
            b"withcoord" => self.with_coordinates = true,
            b"any" => self.takes_any = true,
            b"asc" => self.is_descending = Some(false),
            b"desc" => self.is_descending = Some(true),
            b"count" if options.remaining() > 0 => match integer(options.next_arg())? {
                ..1 => return refuse("COUNT must be > 0"),
                count => self.count = Some(abs_as_usize(count)),
            },
            b"storedist" if writes && form == Keywords => self.stores_distance = true,
            word @ (b"store" | b"storedist") if writes && form != Keywords && options.remaining() > 0 => {
                (self.target, self.stores_distance) = (Some(options.next_arg()), word == b"storedist");
            }
            _ => return Err(syntax()),
        }
        Ok(())
    }

    /// Refuses options that are missing or contradict each other.
    fn check(&self, form: GeoSyntax, command: &str) -> Result<(), Refusal> {
        if self.target.is_some() && self.extra_fields() > 0 {
            let what = if form == Keywords { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            refuse(&format!("{what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"))
        } else if self.point.is_none() && self.member.is_none() {
            refuse(&format!("exactly one of FROMMEMBER or FROMLONLAT can be specified for {command}"))
        } else if form == Keywords && self.area.is_none() {
            refuse(&format!("exactly one of BYRADIUS and BYBOX can be specified for {command}"))
        } else if self.takes_any && self.count.is_none() {
            refuse("the ANY argument requires COUNT argument")
        } else {
            Ok(())
        }
    }

    /// How many fields the reply has for each member, besides its name.
    fn extra_fields(&self) -> usize {
        [self.with_distance, self.with_hash, self.with_coordinates].into_iter().map(usize::from).sum()
    }

    /// The members in the area, sorted and limited as the options ask.
    fn find(&self, set: &SortedSet, center: GeoPoint, workspace: &Workspace<'_>) -> RunResult<Vec<GeoMatch>> {
        let distance_if_inside =
            |score| Some(self.area?.distance(center, GeoPoint::of_score(score))? / self.unit_meters);
        let count = self.count.unwrap_or(usize::MAX);
        let score_ranges = self.area.map(|area| area.scores_around(center)).unwrap_or_default();
        let candidates: Vec<_> = score_ranges.into_iter().map(|(start, end)| ranks_between(set, start, end)).collect();
        workspace.charge_elements(candidates.iter().map(ExactSizeIterator::len).sum())?;
        // Stop once `ANY` is satisfied, or memory runs out. The latter is reported after the loop.
        let should_stop = |matches: usize| {
            (self.takes_any && matches >= count)
                || workspace.reserve_element_memory(matches * ELEMENT_MEMORY_BYTES).is_err()
        };
        let (mut found, is_reverse) = (Vec::new(), false);
        for mut ranks in candidates {
            set.walk(ranks.clone(), is_reverse, |member| {
                if should_stop(found.len()) {
                    return ControlFlow::Break(());
                }
                if let Some(rank) = ranks.next()
                    && let Some(distance) = distance_if_inside(member.score)
                {
                    found.push(GeoMatch { distance, rank });
                }
                ControlFlow::Continue(())
            });
        }
        workspace.reserve_element_memory(found.len() * ELEMENT_MEMORY_BYTES)?;
        // `COUNT` without `ANY` asks for the nearest members, so it sorts even if no order is given.
        match self.is_descending {
            None if self.count.is_none() || self.takes_any => {}
            Some(true) => found.sort_by(|one, other| other.distance.total_cmp(&one.distance)),
            _ => found.sort_by(|one, other| one.distance.total_cmp(&other.distance)),
        }
        found.truncate(count);
        Ok(found)
    }

    fn answer(&self, set: &SortedSet, found: &[GeoMatch], reply: &mut Reply<'_>) {
        reply.array(found.len());
        for &GeoMatch { distance, rank } in found {
            let (score, member) = set.entry(rank);
            if self.extra_fields() > 0 {
                reply.array(1 + self.extra_fields());
            }
            reply.bulk(member);
            if self.with_distance {
                write_distance(distance, reply);
            }
            if self.with_hash {
                reply.integer(score as i64);
            }
            if self.with_coordinates {
                write_coordinates(GeoPoint::of_score(score), reply);
            }
        }
    }
}

/// The ranks of the members whose scores are at least `start`, and below `end`. An infinite `end` is included.
fn ranks_between(set: &SortedSet, start: f64, end: f64) -> Range<usize> {
    let (skips_start, includes_end) = (false, end.is_infinite());
    set.rank_of_score(start, skips_start)..set.rank_of_score(end, includes_end)
}
