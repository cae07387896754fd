//! `FT.HYBRID`. The client's node makes two aggregations of it, one by words and one by a vector, and fuses their rankings.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::aggregate::{DEFAULT_PAGE, Stage, ValueOrder, read_stage};
use super::datum::{Datum, ResultRow, column, set_column};
use super::definition::{FieldType, IndexDefinition};
use super::query::tokens::escaped;
use super::refusals::{
    OptionValues, bad_arguments, keyword_of, quoted, unknown_argument, unsupported,
};
use super::replies::{merge, row_reply, run_stages, status_map};
use super::search_request::{
    SCORE_COLUMN, SearchRequest, UNSCORED_TAGS, check_expressions, read_names,
};
use super::shard::{SearchHit, ShardAnswer};
use super::vector::DistanceMetric;
use super::{Allowance, SearchResult};
use redynamo_base::sort::IndirectSort;
use redynamo_base::type_settings::QueryDefaults;
use redynamo_commands::core::call::{Cursor, int_as, int_reply};
use redynamo_resp::Reply;

const DISTANCE_COLUMN: &str = "__hybrid_distance";

enum Fusion {
    /// Reciprocal rank fusion, with the number that is added to each rank.
    Ranks(f64),
    /// The weights of the two scores.
    Scores([f64; 2]),
}

/// The part of the command from `VSIM` on.
struct VectorPart<'a> {
    field: &'a Bytes,
    parameter: &'a Bytes,
    count: usize,
    radius: Option<f64>,
    /// `EF_RUNTIME`.
    effort: Option<usize>,
    filter: Option<&'a Bytes>,
    score_name: Option<Bytes>,
}

pub struct HybridRequest {
    /// The commands for the two rankings.
    pub commands: [Vec<Bytes>; 2],
    pub rankings: [SearchRequest; 2],
    metric: DistanceMetric,
    fusion: Fusion,
    /// The names under which the two scores and the fused one are returned.
    score_names: [Option<Bytes>; 3],
    stages: Vec<Stage>,
}

/// Reads a count, and that many names and values.
fn read_pairs<'a>(option: &str, rest: &mut Cursor<'a>) -> SearchResult<Vec<(String, Cursor<'a>)>> {
    let (pairs, []) = rest.list(option)?.as_chunks::<2>() else {
        return Err(bad_arguments(
            option,
            "The argument count must be an even number",
        ));
    };
    Ok(pairs
        .iter()
        .map(|it| (keyword_of(&it[0]), Cursor::over(&it[1..])))
        .collect())
}

fn read_positive(option: &str, rest: &mut Cursor) -> SearchResult<usize> {
    let count = rest.count(option).ok().filter(|it| *it > 0);
    count.ok_or_else(|| format!("SEARCH_SYNTAX Invalid {option} value").into())
}

fn read_score_name(rest: &mut Cursor) -> SearchResult<Option<Bytes>> {
    rest.take("YIELD_SCORE_AS")
        .then(|| rest.value("YIELD_SCORE_AS").cloned())
        .transpose()
}

impl<'a> VectorPart<'a> {
    fn read(rest: &mut Cursor<'a>) -> SearchResult<Self> {
        let (field, parameter) = (rest.value("VSIM")?, rest.value("VSIM")?);
        if !field.starts_with(b"@") {
            return Err("SEARCH_SYNTAX Missing @ prefix for vector field name".into());
        }
        if !parameter.starts_with(b"$") {
            return Err(
                "SEARCH_SYNTAX Invalid vector argument, expected a parameter name starting with $"
                    .into(),
            );
        }
        let (mut count, mut radius, mut effort) = (None, None, None);
        if let Some(method) = rest.take_any(&["KNN", "RANGE"]) {
            for (name, mut value) in read_pairs(method, rest)? {
                match (method, &name[..]) {
                    ("KNN", "K") => count = Some(read_positive("K", &mut value)?),
                    ("RANGE", "RADIUS") => radius = Some(value.number("RADIUS")?),
                    ("KNN", "EF_RUNTIME") => effort = Some(read_positive(&name, &mut value)?),
                    ("KNN", "SHARD_K_RATIO") | ("RANGE", "EPSILON") => _ = value.number(&name)?,
                    _ => return Err(unknown_argument(name.as_bytes())),
                }
            }
            if count.is_none() && radius.is_none() {
                let name = if method == "KNN" { "K" } else { "RADIUS" };
                return Err(format!("SEARCH_PARSE_ARGS Missing required argument {name}").into());
            }
        }
        let filter = rest.take("FILTER").then(|| {
            if rest
                .rest()
                .first()
                .is_none_or(|it| int_as::<usize>(it).is_none())
            {
                return rest.value("FILTER");
            }
            let mut list = Cursor::over(rest.list("FILTER")?);
            let filter = list.value("FILTER")?;
            while let Some(tuning) = list.take_any(&["POLICY", "BATCH_SIZE"]) {
                list.value(tuning)?;
            }
            list.next_arg()
                .map_or(Ok(filter), |it| Err(unknown_argument(it)))
        });
        Ok(VectorPart {
            field,
            parameter,
            count: count.unwrap_or(10),
            radius,
            effort,
            filter: filter.transpose()?,
            score_name: read_score_name(rest)?,
        })
    }

    fn query(&self, window: usize) -> Bytes {
        let [field, parameter] =
            [self.field, self.parameter].map(|it| [&it[..1], &escaped(&it[1..])].concat());
        let filter = self
            .filter
            .filter(|it| it.trim_ascii() != b"*")
            .map(|it| [b"(", &it[..], b")"].concat());
        let effort = self
            .effort
            .map_or(String::new(), |it| format!(" EF_RUNTIME {it}"));
        let parts: [&[u8]; 7] = match self.radius {
            Some(radius) => [
                &field,
                b":[VECTOR_RANGE ",
                &format!("{radius} ").into_bytes(),
                &parameter,
                &format!("]=>{{$YIELD_DISTANCE_AS: {DISTANCE_COLUMN}}}").into_bytes(),
                b" ",
                &filter.unwrap_or_default(),
            ],
            None => [
                &filter.unwrap_or(b"*".into()),
                b"=>[KNN ",
                &format!("{} ", self.count.min(window)).into_bytes(),
                &field,
                b" ",
                &parameter,
                &format!("{effort} AS {DISTANCE_COLUMN}]").into_bytes(),
            ],
        };
        parts.concat().into()
    }
}

/// Returns the way of fusing, the length of each ranking, and the name of the fused score.
fn read_fusion(rest: &mut Cursor) -> SearchResult<(Fusion, usize, Option<Bytes>)> {
    let (mut constant, mut weights, mut window, mut score_name) = (60.0, [None; 2], 20, None);
    if !rest.take("COMBINE") {
        return Ok((Fusion::Ranks(constant), window, None));
    }
    let method = rest
        .take_any(&["RRF", "LINEAR"])
        .ok_or("SEARCH_SYNTAX Unknown COMBINE method")?;
    for (name, mut value) in read_pairs(method, rest)? {
        match (method, &name[..]) {
            ("RRF", "CONSTANT") => constant = value.number(&name)?,
            ("LINEAR", "ALPHA" | "BETA") => {
                weights[usize::from(name == "BETA")] = Some(value.number(&name)?)
            }
            (_, "WINDOW") => window = read_positive(&name, &mut value)?,
            (_, "YIELD_SCORE_AS") => score_name = Some(value.value(&name)?.clone()),
            _ => return Err(unknown_argument(name.as_bytes())),
        }
    }
    let fusion = match (method, weights) {
        ("RRF", _) => Fusion::Ranks(constant),
        (_, [None, None]) => Fusion::Scores([0.3, 0.7]),
        (_, [Some(alpha), Some(beta)]) => Fusion::Scores([alpha, beta]),
        (_, [None, _]) => return Err("SEARCH_SYNTAX Missing value for ALPHA".into()),
        (_, [_, None]) => return Err("SEARCH_SYNTAX Missing value for BETA".into()),
    };
    Ok((fusion, window, read_score_name(rest)?.or(score_name)))
}

impl HybridRequest {
    /// Parses a whole `FT.HYBRID` command.
    pub fn parse(
        index: &IndexDefinition,
        args: &[Bytes],
        defaults: QueryDefaults,
    ) -> SearchResult<HybridRequest> {
        let mut rest = Cursor::over(args.get(2..).unwrap_or_default());
        check_expressions(rest.rest())?;
        rest.take("2");
        if !rest.take("SEARCH") {
            return Err("SEARCH_SYNTAX SEARCH keyword is required".into());
        }
        let (text, mut scorer, mut text_score_name) =
            (rest.value("SEARCH")?, defaults.scorer.into(), None);
        while let Some(option) = rest.take_any(&["SCORER", "YIELD_SCORE_AS"]) {
            match option {
                "SCORER" => scorer = rest.value(option)?.clone(),
                _ => text_score_name = Some(rest.value(option)?.clone()),
            }
        }
        if !rest.take("VSIM") {
            return Err(rest
                .next_arg()
                .map_or("SEARCH_SYNTAX VSIM argument is required".into(), |it| {
                    unknown_argument(it)
                }));
        }
        let vector = VectorPart::read(&mut rest)?;
        let (mut fused, mut shared) = (
            read_fusion(&mut Cursor::over(&[]))?,
            vec!["DIALECT".into(), "2".into()],
        );
        let (mut loaded, mut has_load, mut is_sorted, mut stages) =
            (Vec::new(), false, true, Vec::new());
        while let all @ [argument, ..] = rest.rest() {
            let option = &keyword_of(argument)[..];
            if option == "COMBINE" {
                fused = read_fusion(&mut rest)?;
                continue;
            }
            rest.next_arg();
            match option {
                "LOAD" if rest.take("*") => {}
                "LOAD" => read_names(option, &mut rest, &mut loaded)?,
                "PARAMS" => _ = rest.list(option)?,
                "TIMEOUT" => _ = rest.count(option)?,
                "NOSORT" => is_sorted = false,
                "APPLY" | "FILTER" | "GROUPBY" | "SORTBY" | "LIMIT" => {
                    read_stage(option, &mut rest, &mut stages)?
                }
                "WITHCURSOR" | "EXPLAINSCORE" | "DIALECT" => {
                    return Err(unsupported(format_args!("{option} in FT.HYBRID")));
                }
                _ => return Err(unknown_argument(argument)),
            }
            has_load |= option == "LOAD";
            if matches!(option, "LOAD" | "PARAMS") {
                shared.extend_from_slice(&all[..all.len() - rest.rest().len()]);
            }
        }
        let (fusion, window, score_name) = fused;
        let mut mentioned = Vec::from_iter(loaded.iter().map(|it| it.1.clone()));
        if !has_load {
            shared.extend(["LOAD", "1", "@__key"].map(Bytes::from));
            mentioned.extend(["__key", SCORE_COLUMN].map(Bytes::from));
        }
        // The stages may read fields of the schema that are not loaded.
        let ungrouped = stages
            .iter()
            .position(|it| matches!(it, Stage::Group { .. }))
            .map_or(stages.len(), |at| at + 1);
        for name in stages[..ungrouped]
            .iter()
            .flat_map(Stage::inputs)
            .filter(|it| index.field_number(it).is_some())
        {
            if loaded.iter().all(|it| it.1 != name) {
                loaded.push((name.clone(), name.clone()));
                shared.extend(["LOAD".into(), "1".into(), [b"@", &name[..]].concat().into()]);
            }
        }
        let last_order = stages
            .iter()
            .rfind(|it| matches!(it, Stage::Group { .. } | Stage::Arrange { .. }));
        if is_sorted && !matches!(last_order, Some(Stage::Arrange { .. })) {
            stages.push(Stage::Arrange {
                keys: Vec::new(),
                page: DEFAULT_PAGE,
            });
        }
        let command = |query: Bytes, own: &[Bytes]| {
            let limit = ["LIMIT".into(), "0".into(), window.to_string().into()];
            [
                &["FT.AGGREGATE".into(), index.name.clone(), query][..],
                &shared,
                own,
                &limit,
            ]
            .concat()
        };
        let commands = [
            command(
                text.clone(),
                &["SCORER".into(), scorer, UNSCORED_TAGS.into()],
            ),
            command(
                vector.query(window),
                &[
                    "SORTBY".into(),
                    "1".into(),
                    format!("@{DISTANCE_COLUMN}").into(),
                ],
            ),
        ];
        let mut rankings = [
            SearchRequest::of_aggregate(index, &commands[0])?,
            SearchRequest::of_aggregate(index, &commands[1])?,
        ];
        let field = index
            .field_number(&vector.field[1..])
            .map(|it| &index.fields[it].kind);
        let Some(FieldType::Vector { space, .. }) = field else {
            return Err("SEARCH_SYNTAX Expected a VECTOR field".into());
        };
        if rankings[0].query.nearest.is_some() || rankings[0].query.filter.clause.has_vector_range()
        {
            return Err(
                "SEARCH_SYNTAX Vector expressions are not allowed in FT.HYBRID SEARCH".into(),
            );
        }
        let is_loaded = !has_load
            || loaded
                .iter()
                .any(|it| it.0 == SCORE_COLUMN && it.1 == SCORE_COLUMN);
        let score_name = score_name.or(is_loaded.then(|| SCORE_COLUMN.into()));
        let score_names = [text_score_name, vector.score_name, score_name];
        mentioned.extend(score_names.iter().flatten().cloned());
        rankings[0].value_order = ValueOrder::new(mentioned.into_iter().map(|it| (0, it)), &stages);
        let request = HybridRequest {
            commands,
            rankings,
            metric: space.metric,
            fusion,
            score_names,
            stages,
        };
        request
            .check_inputs(loaded.into_iter().map(|it| it.1).collect())
            .map(|()| request)
    }

    /// Refuses names that stand for nothing.
    fn check_inputs(&self, mut known: Vec<Bytes>) -> SearchResult<()> {
        known.extend(
            self.rankings[0]
                .columns
                .iter()
                .map(|it| it.name.clone())
                .chain(self.score_names.iter().flatten().cloned()),
        );
        for stage in &self.stages {
            // The fields of a whole hash have a column without a name.
            if let Some(name) = stage
                .inputs()
                .into_iter()
                .find(|it| !known.contains(it) && !known.contains(&Bytes::new()))
            {
                return Err(format!(
                    "SEARCH_PROP_NOT_FOUND Property `{}` not loaded nor in pipeline",
                    quoted(name)
                )
                .into());
            }
            stage.rename_columns(&mut known);
        }
        Ok(())
    }

    /// Turns a distance into a score, by Redis' formulas.
    fn similarity(&self, row: &ResultRow) -> f64 {
        let distance = column(row, DISTANCE_COLUMN.as_bytes())
            .and_then(Datum::number)
            .unwrap_or(f64::NAN);
        match self.metric {
            DistanceMetric::L2 => 1.0 / (1.0 + distance),
            DistanceMetric::InnerProduct => (1.0 + distance) / 2.0,
            DistanceMetric::Cosine => (1.0 + (1.0 - distance)) / 2.0,
        }
    }

    /// Takes the answers to the two commands, and the milliseconds that they took.
    pub fn reply(
        &self,
        answers: [ShardAnswer; 2],
        took_ms: f64,
        allowance: &mut Allowance,
    ) -> SearchResult<Reply> {
        let mut fused = BTreeMap::<Bytes, SearchHit>::new();
        for (side, answer) in answers.into_iter().enumerate() {
            for (mut hit, rank) in merge(&self.rankings[side], answer).1.into_iter().zip(1..) {
                let score = if side == 0 {
                    hit.score
                } else {
                    self.similarity(&hit.row)
                };
                hit.row.retain(|it| it.0 != DISTANCE_COLUMN);
                let known = fused
                    .entry(hit.key.clone())
                    .or_insert(SearchHit { score: 0.0, ..hit });
                known.score += match self.fusion {
                    Fusion::Ranks(constant) => 1.0 / (constant + f64::from(rank)),
                    Fusion::Scores(weights) => weights[side] * score,
                };
                self.score_names[side]
                    .iter()
                    .for_each(|it| set_column(&mut known.row, it, Datum::Number(score)));
            }
        }
        let mut hits = Vec::from_iter(fused.into_values());
        hits.sort_indirect_by(|one, other| one.compare(other, &self.rankings[0]));
        for hit in &mut hits {
            self.score_names[2]
                .iter()
                .for_each(|it| set_column(&mut hit.row, it, Datum::Number(hit.score)));
        }
        let mut total = hits.len();
        let rows = run_stages(
            &self.rankings[0],
            &self.stages,
            hits.into_iter().map(|it| it.row).collect(),
            &mut total,
            allowance,
        )?;
        Ok(status_map([
            ("total_results", int_reply(total)),
            ("results", Reply::array(rows.iter().map(row_reply))),
            ("warnings", Reply::Array(Vec::new())),
            ("execution_time", Reply::Double(took_ms)),
        ]))
    }
}
