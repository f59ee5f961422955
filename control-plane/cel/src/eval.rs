//! The evaluator: walks the checked tree within a cost limit.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use crate::estimate::{LIST_COST, MAP_COST, STRUCT_COST};
use crate::lexer::Literal;
use crate::library::{self, Function, Run};
use crate::meter::{ITEM, Meter};
use crate::parser::{MAX_HEIGHT, MacroKind, Selection};
use crate::pattern::Pattern;
use crate::types::unescape;
use crate::value::{Map, Res, Text, Val, failed, no_overload};
use crate::{Bindings, EvalError, Program};

/// The most levels of recursion, which variables that use variables add up.
const MAX_DEPTH: usize = MAX_HEIGHT + 50;

#[derive(Debug)]
pub(crate) enum Node {
    Literal(Literal),
    Type(&'static str),
    Variable(&'static str),
    Local(usize),
    Select(Box<Node>, Box<str>, Selection),
    /// `||` if true, else `&&`.
    Logical(bool, Box<[Node]>),
    Conditional(Box<[Node]>),
    /// `orValue` if true, else `or`.
    Or(bool, Box<[Node]>),
    /// With the second argument as a pattern, if it is a constant one.
    Call(&'static Function, Box<[Node]>, Option<Arc<Pattern>>),
    /// Items, and whether each is optional.
    List(Box<[(Node, bool)]>),
    /// A map, or an object with the name of its type.
    Map(Option<Box<str>>, Box<[Entry]>),
    Loop(Box<Loop>),
    /// The value and the body of `cel.bind`.
    Bind(Box<[Node; 2]>),
}

#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) key: Node,
    pub(crate) value: Node,
    pub(crate) optional: bool,
}

#[derive(Debug)]
pub(crate) struct Loop {
    pub(crate) kind: MacroKind,
    pub(crate) has_two_variables: bool,
    pub(crate) target: Node,
    pub(crate) filter: Option<Node>,
    pub(crate) body: Node,
}

impl Node {
    fn is_literal(&self) -> bool {
        matches!(self, Self::Literal(_))
    }
}

pub(crate) fn evaluate<'a>(
    program: &'a Program,
    bindings: &Bindings<'a>,
    budget: &mut u64,
) -> Res<Val<'a>> {
    let mut evaluator = Evaluator {
        bindings,
        meter: Meter::within(*budget),
        locals: Vec::new(),
        failed_locals: BTreeMap::new(),
        depth: 0,
        budget: *budget,
        patterns: BTreeMap::new(),
    };
    let result = evaluator.eval(&program.node);
    if matches!(result, Err(EvalError::Pending(_))) {
        return result;
    }
    let paid = if matches!(result, Err(EvalError::Budget)) {
        Err(EvalError::Budget)
    } else {
        evaluator.pay(evaluator.meter.cost())
    };
    *budget = evaluator.budget;
    paid.and(result)
}

struct Evaluator<'b, 'a> {
    bindings: &'b Bindings<'a>,
    meter: Meter,
    locals: Vec<Val<'a>>,
    /// By slot. An error in the value of `cel.bind` counts only where the variable is used.
    failed_locals: BTreeMap<usize, EvalError>,
    depth: usize,
    budget: u64,
    /// Patterns that were computed by the expression, kept so that a loop compiles each once.
    patterns: BTreeMap<Arc<str>, Arc<Pattern>>,
}

/// The state of `&&`, `||`, `all` or `exists`, which ignore an error if another term decides the result.
struct Terms {
    deciding: bool,
    error: Option<EvalError>,
}

impl Terms {
    /// Returns whether this term decides the result.
    fn add(&mut self, term: Res<Val<'_>>, meter: &mut Meter) -> Res<bool> {
        let error = match term {
            Ok(Val::Bool(value)) => return Ok(value == self.deciding),
            Ok(_) => no_overload(),
            Err(error @ (EvalError::Failed(_) | EvalError::NoOverload(_))) => error,
            Err(fatal) => return Err(fatal),
        };
        meter.work(error.to_string().len())?;
        self.error.get_or_insert(error);
        Ok(false)
    }

    fn undecided<'a>(self) -> Res<Val<'a>> {
        self.error.map_or(Ok(Val::Bool(!self.deciding)), Err)
    }
}

/// What a loop has built so far.
#[derive(Default)]
struct Collected<'a> {
    items: Vec<Val<'a>>,
    map: Map<'a>,
}

impl<'a> Evaluator<'_, 'a> {
    fn pay(&mut self, cost: u64) -> Res<()> {
        let left = self.budget.checked_sub(cost);
        self.budget = left.unwrap_or(0);
        left.map(drop).ok_or(EvalError::Budget)
    }

    fn eval(&mut self, node: &'a Node) -> Res<Val<'a>> {
        self.enter()?;
        let result = match node {
            Node::Literal(_) | Node::Type(_) | Node::Variable(_) | Node::Local(_) => {
                self.leaf(node)
            }
            Node::Select(operand, field, selection) => self
                .eval(operand)
                .and_then(|operand| self.select(&operand, field, *selection)),
            Node::Logical(deciding, terms) => self.logical(*deciding, terms),
            Node::Conditional(parts) => self
                .condition(&parts[0])
                .and_then(|holds| self.eval(&parts[if holds { 1 } else { 2 }])),
            Node::Or(unwraps, parts) => self.or(*unwraps, parts),
            Node::Call(function, args, pattern) => self.call(function, args, pattern.as_deref()),
            Node::List(items) => self.list(items),
            Node::Bind(parts) => self.with_local(parts),
            Node::Map(name, entries) => self.map(name.as_deref(), entries),
            Node::Loop(spec) => self
                .eval(&spec.target)
                .and_then(|target| self.comprehension(spec, &target)),
        };
        self.depth -= 1;
        result
    }

    fn enter(&mut self) -> Res<()> {
        self.meter.work(ITEM / 2)?;
        if self.depth >= MAX_DEPTH {
            return Err(failed("max recursion depth exceeded"));
        }
        self.depth += 1;
        Ok(())
    }

    fn leaf(&mut self, node: &'a Node) -> Res<Val<'a>> {
        if let Node::Literal(literal) = node {
            if let Literal::Bytes(bytes) = literal {
                self.meter.work(bytes.len())?;
            }
            return Ok(literal.into());
        }
        self.meter.charge(1)?;
        match node {
            Node::Local(slot) if let Some(error) = self.failed_locals.get(slot) => {
                Err(error.clone())
            }
            Node::Local(slot) => Ok(self.locals[*slot].clone()),
            Node::Type(name) => Ok(Val::Type(Text::Borrowed(name))),
            Node::Variable(name) => {
                match self.bindings.values.iter().find(|(other, _)| other == name) {
                    Some((_, value)) => value.0.clone(),
                    None => Err(failed(format!("no such attribute(s): {name}"))),
                }
            }
            _ => Err(no_overload()),
        }
    }

    fn with_local(&mut self, [value, body]: &'a [Node; 2]) -> Res<Val<'a>> {
        let slot = self.locals.len();
        let value = match self.eval(value) {
            Err(error @ (EvalError::Failed(_) | EvalError::NoOverload(_))) => {
                self.failed_locals.insert(slot, error);
                Val::Null
            }
            value => value?,
        };
        self.locals.push(value);
        let result = self.eval(body);
        self.locals.truncate(slot);
        self.failed_locals.remove(&slot);
        result
    }

    fn condition(&mut self, node: &'a Node) -> Res<bool> {
        match self.eval(node)? {
            Val::Bool(holds) => Ok(holds),
            _ => Err(no_overload()),
        }
    }

    fn select(&mut self, operand: &Val<'a>, field: &'a str, selection: Selection) -> Res<Val<'a>> {
        self.meter.charge((selection != Selection::Test).into())?;
        let (whole, is_optional) = match operand {
            Val::Optional(value) => (value.as_deref().unwrap_or(&Val::Null), true),
            _ => (operand, selection == Selection::Optional),
        };
        let found = match whole {
            Val::Variables => self.composite(field)?,
            _ => whole.get(&Val::Str(Text::Borrowed(field)), &mut self.meter)?,
        };
        let found = found.or_else(|| whole.default_value());
        match selection {
            Selection::Test => Ok(Val::Bool(found.is_some())),
            _ if is_optional => Val::optional(found),
            _ => found.ok_or_else(|| failed(format!("no such key: {field}"))),
        }
    }

    /// The value of `variables.name`. It has a cost limit of its own.
    fn composite(&mut self, field: &str) -> Res<Option<Val<'a>>> {
        let (name, variables) = (unescape(field), &self.bindings.variables);
        self.meter.work(variables.len() * 4)?;
        let Some(variable) = variables.iter().rfind(|variable| variable.name == name) else {
            return Ok(None);
        };
        let program = variable.program.map_err(|why| {
            failed(format!(
                "composited variable {name:?} fails to compile: {why}"
            ))
        })?;
        if let Some(known) = variable.value.borrow().clone() {
            return known.map(Some);
        }
        variable.value.replace(Some(Err(failed(format!(
            "composited variable {name:?} refers to itself"
        )))));
        let outer = (
            std::mem::replace(&mut self.meter, Meter::within(self.budget)),
            std::mem::take(&mut self.locals),
        );
        // This frame and that of the selection are large.
        self.depth += 2;
        let result = self.eval(&program.node);
        self.depth -= 2;
        let cost = self.meter.cost();
        (self.meter, self.locals) = outer;
        variable.value.take();
        let result = match self.pay(cost).and(result) {
            Err(fatal @ (EvalError::Budget | EvalError::Pending(_))) => return Err(fatal),
            result => result.map_err(|why| {
                failed(format!(
                    "composited variable {name:?} fails to evaluate: {why}"
                ))
            }),
        };
        variable.value.replace(Some(result.clone()));
        result.map(Some)
    }

    fn logical(&mut self, deciding: bool, nodes: &'a [Node]) -> Res<Val<'a>> {
        let mut terms = Terms {
            deciding,
            error: None,
        };
        for node in nodes {
            if terms.add(self.eval(node), &mut self.meter)? {
                return Ok(Val::Bool(deciding));
            }
        }
        terms.undecided()
    }

    fn or(&mut self, unwraps: bool, parts: &'a [Node]) -> Res<Val<'a>> {
        match self.eval(&parts[0])? {
            Val::Optional(None) => self.eval(&parts[1]),
            Val::Optional(Some(value)) if unwraps => Ok(Rc::unwrap_or_clone(value)),
            value => Ok(value),
        }
    }

    fn call(
        &mut self,
        function: &Function,
        nodes: &'a [Node],
        pattern: Option<&Pattern>,
    ) -> Res<Val<'a>> {
        let mut args = [const { Val::Null }; library::MAX_ARGS];
        for (arg, node) in args.iter_mut().zip(nodes) {
            *arg = self.eval(node)?;
        }
        self.run(function, &args[..nodes.len()], pattern)
    }

    fn run(
        &mut self,
        function: &Function,
        args: &[Val<'a>],
        pattern: Option<&Pattern>,
    ) -> Res<Val<'a>> {
        let (name, meter) = (function.name, &mut self.meter);
        match (function.run, pattern, args) {
            (Run::Operator(run), ..) => run(name, args, meter),
            (Run::Function(run), ..) => {
                meter.work(args.iter().map(Val::byte_length).sum())?;
                run(name, args, meter).map_err(|error| library::name_overload(error, name, args))
            }
            (Run::Authorize, ..) => library::authorizer::check(args, self.bindings.decide, meter),
            (Run::Search, Some(pattern), _) => library::strings::search(name, args, pattern, meter),
            (Run::Search, None, [_, Val::Str(source), ..]) => {
                meter.work(source.len())?;
                let pattern = Pattern::shared(source);
                if self
                    .patterns
                    .insert(Arc::clone(&pattern.source), Arc::clone(&pattern))
                    .is_none()
                {
                    // A short pattern can name large Unicode classes, which take long to check.
                    meter.work(10_000 + source.len() * 500)?;
                }
                library::strings::search(name, args, &pattern, meter)
            }
            (Run::Search, ..) => Err(no_overload()),
        }
    }

    /// The value of an item of a literal, or `None` for an empty `?item`.
    fn item(&mut self, node: &'a Node, optional: bool) -> Res<Option<Val<'a>>> {
        match self.eval(node)? {
            value if !optional => Ok(Some(value)),
            Val::Optional(value) => Ok(value.map(Rc::unwrap_or_clone)),
            _ => Err(failed(
                "cannot initialize optional entry from non-optional value",
            )),
        }
    }

    fn list(&mut self, nodes: &'a [(Node, bool)]) -> Res<Val<'a>> {
        self.meter
            .charge(if nodes.iter().all(|(node, _)| node.is_literal()) {
                0
            } else {
                LIST_COST
            })?;
        self.meter.work((2 + nodes.len() / 2) * ITEM)?;
        let mut items = Vec::with_capacity(nodes.len());
        for (node, optional) in nodes {
            items.extend(self.item(node, *optional)?);
        }
        Val::list(items)
    }

    fn map(&mut self, name: Option<&'a str>, entries: &'a [Entry]) -> Res<Val<'a>> {
        self.meter.charge(match name {
            Some(_) => STRUCT_COST,
            None if entries
                .iter()
                .all(|entry| entry.key.is_literal() && entry.value.is_literal()) =>
            {
                0
            }
            None => MAP_COST,
        })?;
        let mut map = Map::named(name);
        for entry in entries {
            let key = self.eval(&entry.key)?;
            if let Some(value) = self.item(&entry.value, entry.optional)? {
                map.insert(key, value, &mut self.meter)?;
            }
        }
        Ok(Val::Map(Rc::new(map)))
    }

    fn comprehension(&mut self, spec: &'a Loop, target: &Val<'a>) -> Res<Val<'a>> {
        let outer = self.locals.len();
        let result = match spec.kind {
            MacroKind::OptMap | MacroKind::OptFlatMap => self.optional_map(spec, target),
            MacroKind::All | MacroKind::Exists => self.quantifier(spec, target),
            _ => self.transform(spec, target),
        };
        self.locals.truncate(outer);
        result
    }

    fn optional_map(&mut self, spec: &'a Loop, target: &Val<'a>) -> Res<Val<'a>> {
        self.meter.charge(3)?;
        match target {
            Val::Optional(Some(value)) => self.locals.push(Val::clone(value)),
            Val::Optional(None) => return Ok(Val::Optional(None)),
            _ => return Err(no_overload()),
        }
        let value = self.eval(&spec.body)?;
        if spec.kind == MacroKind::OptMap {
            Val::optional(Some(value))
        } else {
            Ok(value)
        }
    }

    /// The entries of a map to loop over; `None` for a list.
    fn range(&mut self, target: &Val<'a>) -> Res<Option<Vec<(Val<'a>, Val<'a>)>>> {
        self.meter.charge(1)?;
        match target {
            _ if target.is_list() => Ok(None),
            _ if target.is_map() => target.entries(&mut self.meter).map(Some),
            _ => Err(failed(format!(
                "got '{}', expected iterable type",
                target.type_name()
            ))),
        }
    }

    /// Sets the loop's variables, which start at slot `outer`, for one iteration.
    fn bind(
        &mut self,
        spec: &Loop,
        outer: usize,
        target: &Val<'a>,
        entries: Option<&[(Val<'a>, Val<'a>)]>,
        at: usize,
    ) -> Res<()> {
        self.locals.truncate(outer);
        let (key, value) = match entries {
            Some(entries) => entries[at].clone(),
            None => (Val::count(at), target.item(at, &mut self.meter)?),
        };
        self.locals
            .extend((spec.has_two_variables || entries.is_some()).then_some(key));
        self.locals
            .extend((spec.has_two_variables || entries.is_none()).then_some(value));
        Ok(())
    }

    fn quantifier(&mut self, spec: &'a Loop, target: &Val<'a>) -> Res<Val<'a>> {
        let (outer, entries) = (self.locals.len(), self.range(target)?);
        let mut terms = Terms {
            deciding: spec.kind == MacroKind::Exists,
            error: None,
        };
        for at in 0..entries.as_ref().map_or(target.length(), Vec::len) {
            self.meter.charge(3 + u64::from(terms.deciding))?;
            let term = self
                .bind(spec, outer, target, entries.as_deref(), at)
                .and_then(|()| self.eval(&spec.body));
            if terms.add(term, &mut self.meter)? {
                return Ok(Val::Bool(terms.deciding));
            }
        }
        terms.undecided()
    }

    fn transform(&mut self, spec: &'a Loop, target: &Val<'a>) -> Res<Val<'a>> {
        let (outer, entries) = (self.locals.len(), self.range(target)?);
        let mut collected = Collected::default();
        for at in 0..entries.as_ref().map_or(target.length(), Vec::len) {
            self.bind(spec, outer, target, entries.as_deref(), at)?;
            if spec
                .filter
                .as_ref()
                .map_or(Ok(true), |filter| self.condition(filter))?
            {
                let value = self.eval(&spec.body)?;
                self.collect(spec.kind, outer, value, &mut collected)?;
            }
        }
        match spec.kind {
            MacroKind::ExistsOne => Ok(Val::Bool(collected.items.len() == 1)),
            MacroKind::List => Val::list(collected.items),
            MacroKind::SortBy => library::lists::sort_by(target, &collected.items, &mut self.meter),
            _ => Ok(Val::Map(Rc::new(collected.map))),
        }
    }

    fn collect(
        &mut self,
        kind: MacroKind,
        outer: usize,
        value: Val<'a>,
        into: &mut Collected<'a>,
    ) -> Res<()> {
        let (entries, cost) = match (kind, &value) {
            (MacroKind::TransformMap, _) => (vec![(self.locals[outer].clone(), value)], 3),
            (MacroKind::TransformMapEntry, _) => (value.entries(&mut self.meter)?, 2),
            (MacroKind::ExistsOne, Val::Bool(false)) => return Ok(()),
            (MacroKind::ExistsOne, other) if !matches!(other, Val::Bool(_)) => {
                return Err(no_overload());
            }
            _ => {
                into.items.push(value);
                return self.meter.charge(if kind == MacroKind::ExistsOne {
                    2
                } else {
                    LIST_COST + 2
                });
            }
        };
        for (key, value) in entries {
            if !into.map.insert(key.clone(), value, &mut self.meter)? {
                return Err(failed(format!(
                    "insert failed: key {} already exists",
                    library::convert::text(&key)?
                )));
            }
        }
        self.meter.charge(cost)
    }
}
