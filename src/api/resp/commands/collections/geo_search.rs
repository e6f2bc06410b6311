//! `GEOSEARCH`, and its older forms `GEORADIUS` and `GEORADIUSBYMEMBER`. They search a sorted set whose scores encode positions
//! (`geohash.rs`). A search reads a few ranges of scores that cover its area, and checks the distance of each member in them.

use std::ops::ControlFlow;

use self::GeoSyntax::{AroundMember, AroundPoint, Keywords};
use super::arguments::{double_or, magnitude, refuse};
use super::geo::{coordinates, point_of, read_point, rounded_distance, unit_meters};
use super::geohash::{GeoArea, GeoPoint};
use super::typed::{HELD_ELEMENT_BYTES, Ran, program};
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::commands::spec::{O_LENGTH, ONE_KEY, Spec, TWO_KEYS};
use crate::api::resp::operation::Workspace;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::collections::{Collection as _, SortedSet};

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

/// How a command gives its center: by position as `GEORADIUS` and `GEORADIUSBYMEMBER` do, or after keywords as `GEOSEARCH` does.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GeoSyntax {
    AroundPoint,
    AroundMember,
    Keywords,
}

#[derive(Default)]
struct GeoSearch<'a> {
    /// The center is one of these two.
    point: Option<GeoPoint>,
    member: Option<&'a [u8]>,
    area: Option<GeoArea>,
    unit_meters: f64,
    with_distance: bool,
    with_score: bool,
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
    let source = limits.key(args.at(1 + usize::from(form == Keywords && writes)))?;
    // The arguments are parsed twice. This first pass only finds the target key, and ignores errors: a wrong type or an unknown member must
    // be reported before errors in later arguments, and that needs the value.
    let mut early = GeoSearch::default();
    let target =
        early.parse(args, form, writes, false).ok().and(early.target).map(|key| limits.key(key)).transpose()?;
    let keys = (source.clone(), target.clone());
    let run = program(args, move |args, work, reply| {
        let (set, mut search) = (work.open::<SortedSet>(&source)?, GeoSearch::default());

        let parsed = search.parse(args, form, writes, !set.is_empty());
        let center = search.point.or_else(|| point_of(&set, search.member?));
        if center.is_none() && search.member.is_some() && !set.is_empty() {
            return refuse("could not decode requested zset member");
        }
        parsed?;
        let found = search.find(&set, center.unwrap_or_default(), work)?;
        work.pay_each(4 * found.len())?;
        let Some(target) = &target else {
            search.answer(&set, &found, reply);
            return Ok(());
        };
        let entry =
            |(distance, rank)| if search.stores_distance { (distance, set.name(rank)) } else { set.entry(rank) };
        let event = if form == Keywords { "geosearchstore" } else { "georadiusstore" };
        work.store(target, &SortedSet::default().with(found.into_iter().map(entry)), event, reply)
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
        let mut options = OptionReader::new(args, 2 + usize::from(form == Keywords && writes));
        match form {
            Keywords => self.target = writes.then(|| args.at(1)),
            AroundPoint => self.point = Some(read_point(&mut options)?),
            AroundMember => self.member = Some(options.word()),
        }
        if form != Keywords {
            let circle = self.circle(&mut options);
            // Redis does not validate the radius around a member if the key has no value.
            if form == AroundPoint || has_members {
                circle?;
            }
        }
        while options.left() > 0 {
            if !(form == Keywords && self.takes_place(&mut options)?) {
                self.option(&mut options, form, writes)?;
            }
        }
        self.check(form, &String::from_utf8_lossy(args.at(0)))
    }

    /// Reads a radius and its unit.
    fn circle(&mut self, options: &mut OptionReader<'_>) -> Result<(), Refusal> {
        let (radius, unit) = (options.word(), options.word());
        let radius = double_or(radius, "need numeric radius")?;
        self.unit_meters = if radius < 0.0 { refuse("radius cannot be negative") } else { unit_meters(unit) }?;
        self.area = Some(GeoArea::Circle { radius: radius * self.unit_meters });
        Ok(())
    }

    /// Reads a center or an area, if one is next.
    fn takes_place(&mut self, options: &mut OptionReader<'a>) -> Result<bool, Refusal> {
        if self.point.is_none() && options.takes("FROMMEMBER", 1) {
            self.member = Some(options.word());
        } else if self.member.is_none() && options.takes("FROMLONLAT", 2) {
            self.point = Some(read_point(options)?);
        } else if !matches!(self.area, Some(GeoArea::Rectangle { .. })) && options.takes("BYRADIUS", 2) {
            self.circle(options)?;
        } else if !matches!(self.area, Some(GeoArea::Circle { .. })) && options.takes("BYBOX", 3) {
            let width = double_or(options.word(), "need numeric width")?;
            let height = double_or(options.word(), "need numeric height")?;
            if width.min(height) < 0.0 {
                return refuse("height or width cannot be negative");
            }
            self.unit_meters = unit_meters(options.word())?;
            self.area = Some(GeoArea::Rectangle { width: width * self.unit_meters, height: height * self.unit_meters });
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn option(&mut self, options: &mut OptionReader<'a>, form: GeoSyntax, writes: bool) -> Result<(), Refusal> {
        match &*options.word().to_ascii_lowercase() {
            b"withdist" => self.with_distance = true,
            b"withhash" => self.with_score = true,
            b"withcoord" => self.with_coordinates = true,
            b"any" => self.takes_any = true,
            b"asc" => self.is_descending = Some(false),
            b"desc" => self.is_descending = Some(true),
            b"count" if options.left() > 0 => match integer(options.word())? {
                ..1 => return refuse("COUNT must be > 0"),
                count => self.count = Some(magnitude(count)),
            },
            b"storedist" if writes && form == Keywords => self.stores_distance = true,
            word @ (b"store" | b"storedist") if writes && form != Keywords && options.left() > 0 => {
                (self.target, self.stores_distance) = (Some(options.word()), word == b"storedist");
            }
            _ => return Err(syntax()),
        }
        Ok(())
    }

    /// Refuses options that are missing or contradict each other.
    fn check(&self, form: GeoSyntax, command: &str) -> Result<(), Refusal> {
        if self.target.is_some() && self.extras() > 0 {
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
    fn extras(&self) -> usize {
        [self.with_distance, self.with_score, self.with_coordinates].into_iter().map(usize::from).sum()
    }

    /// The distance, in the requested unit, and the rank of each member that is found.
    fn find(&self, set: &SortedSet, center: GeoPoint, work: &Workspace<'_>) -> Ran<Vec<(f64, usize)>> {
        let within = |score| Some(self.area?.distance(center, GeoPoint::of_score(score))? / self.unit_meters);
        let count = self.count.unwrap_or(usize::MAX);
        let scores = self.area.map(|area| area.scores_around(center)).unwrap_or_default();
        // A range excludes its end, unless that is infinite. With `true`, `rank_of_score` also counts the members with an equal score.
        let ranks_of =
            |(start, end): (f64, f64)| set.rank_of_score(start, false)..set.rank_of_score(end, end.is_infinite());
        let near: Vec<_> = scores.into_iter().map(ranks_of).collect();
        work.pay_each(near.iter().map(ExactSizeIterator::len).sum())?;
        let is_over = |found: usize| {
            self.takes_any && found >= count || work.check_collection(found * HELD_ELEMENT_BYTES).is_err()
        };
        let mut found = Vec::new();
        for mut ranks in near {
            set.walk(ranks.clone(), false, |member| {
                if is_over(found.len()) {
                    return ControlFlow::Break(());
                }
                found.extend(within(member.score).zip(ranks.next()));
                ControlFlow::Continue(())
            });
        }
        work.check_collection(found.len() * HELD_ELEMENT_BYTES)?;
        // `COUNT` without `ANY` asks for the nearest members, so it sorts even if no order is given.
        match self.is_descending {
            None if self.count.is_none() || self.takes_any => {}
            Some(true) => found.sort_by(|one, other| other.0.total_cmp(&one.0)),
            _ => found.sort_by(|one, other| one.0.total_cmp(&other.0)),
        }
        found.truncate(count);
        Ok(found)
    }

    fn answer(&self, set: &SortedSet, found: &[(f64, usize)], reply: &mut Reply<'_>) {
        reply.array(found.len());
        for &(distance, rank) in found {
            let (score, member) = set.entry(rank);
            if self.extras() > 0 {
                reply.array(1 + self.extras());
            }
            reply.bulk(member);
            if self.with_distance {
                rounded_distance(distance, reply);
            }
            if self.with_score {
                reply.integer(score as i64);
            }
            if self.with_coordinates {
                coordinates(GeoPoint::of_score(score), reply);
            }
        }
    }
}
