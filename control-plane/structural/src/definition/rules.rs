//! Compiles the rules of a schema and limits their estimated cost.

use pintle_kube_types::{FieldError, Path};

use crate::node::Node;
use crate::props::Props;
use crate::report::{At, Errors};
use crate::rules::MAX_REQUEST_BYTES;

/// The most that all evaluations of one expression may cost for one object.
const EXPRESSION_LIMIT: u64 = 10_000_000;
/// The same for all expressions of a schema.
const TOTAL_LIMIT: u64 = 100_000_000;
/// How many of the most expensive expressions are named if the total is too high.
const NAMED: usize = 4;

/// Where in an object the values of a schema are.
#[derive(Clone, Copy)]
pub(super) struct Placement<'a> {
    /// How many there can be, if the lists and maps around them are bounded.
    pub(super) cardinality: Option<u64>,
    /// The outermost list around them whose items have no identity.
    pub(super) uncorrelatable: Option<&'a At<'a>>,
}

pub(super) struct RuleChecker {
    limit_each: bool,
    errors: Errors,
    total: u64,
    most_expensive: Vec<(u64, Path)>,
}

impl RuleChecker {
    pub(super) fn new(limit_each: bool) -> Self {
        Self {
            limit_each,
            errors: Errors::default(),
            total: 0,
            most_expensive: Vec::new(),
        }
    }

    /// Checks the rules of one schema, not those of its children.
    pub(super) fn schema(
        &mut self,
        props: Props<'_>,
        node: &Node,
        placement: Placement<'_>,
        at: &At<'_>,
    ) {
        let Some(rules) = &node.rules else { return };
        let at = at.field("x-kubernetes-validations");
        let Some(declared) = rules.declared(node) else {
            let detail = "internal error: failed to construct type information for x-kubernetes-validations rules: unable to convert structural schema to CEL declarations";
            return self
                .errors
                .add(&at, |path| FieldError::internal(path, detail));
        };
        let cardinality = placement
            .cardinality
            .unwrap_or(MAX_REQUEST_BYTES / (declared.min_size + 1));
        for ((index, source), rule) in props.schemas("x-kubernetes-validations").zip(&rules.list) {
            let at = at.index(index);
            let program = rule.program(declared);
            match program {
                Ok(program) => self.cost(
                    &at,
                    "rule",
                    program.estimated_cost().saturating_mul(cardinality),
                ),
                Err(detail) => self.errors.invalid(&at.field("rule"), source.0, detail),
            }
            match program.ok().and_then(|_| rule.message_program(declared)) {
                Some(Ok(program)) => self.cost(&at, "messageExpression", program.estimated_cost()),
                Some(Err(detail)) => {
                    self.errors
                        .invalid(&at.field("messageExpression"), source.0, detail);
                }
                None => {}
            }
            let is_transition = program.is_ok_and(|program| program.references("oldSelf"));
            if let Some(list) = placement.uncorrelatable.filter(|_| is_transition) {
                self.errors.add(&at.field("rule"), |path| {
                    let detail = format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {}", list.path());
                    FieldError::invalid(path, source.text("rule"), detail)
                });
            }
            if let Some(optional) = source.get("optionalOldSelf").filter(|_| !is_transition) {
                let detail = "may not be set if oldSelf is not used in rule";
                self.errors
                    .invalid(&at.field("optionalOldSelf"), optional, detail);
            }
        }
    }

    fn cost(&mut self, rule: &At<'_>, field: &str, cost: u64) {
        let at = rule.field(field);
        if self.limit_each && cost > EXPRESSION_LIMIT {
            self.errors.forbidden(
                &at,
                &exceeds(&format!("estimated {field} cost"), cost, EXPRESSION_LIMIT),
            );
        }
        self.total = self.total.saturating_add(cost);
        let rank = self
            .most_expensive
            .partition_point(|(other, _)| *other >= cost);
        if cost >= TOTAL_LIMIT / 100 && rank < NAMED {
            self.most_expensive.insert(rank, (cost, at.path()));
            self.most_expensive.truncate(NAMED);
        }
    }

    pub(super) fn finish(mut self, root: &At<'_>) -> Errors {
        if self.total > TOTAL_LIMIT {
            for (_, path) in &self.most_expensive {
                let detail = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
                self.errors.forbidden(&At::Base(Some(path)), detail);
            }
            let what =
                "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
            self.errors
                .forbidden(root, &exceeds(what, self.total, TOTAL_LIMIT));
        }
        self.errors
    }
}

#[expect(clippy::cast_precision_loss, reason = "the factor is rounded")]
fn exceeds(what: &str, cost: u64, limit: u64) -> String {
    let factor = match cost as f64 / limit as f64 {
        factor if factor > 100.0 => "more than 100".to_owned(),
        factor if factor < 1.5 => format!("{factor:.6}"),
        factor => format!("{factor:.1}"),
    };
    format!(
        "{what} exceeds budget by factor of {factor}x (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
    )
}
