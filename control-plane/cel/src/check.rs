//! The type checker. One pass over the syntax tree checks types, estimates the cost and builds the tree to evaluate.

use crate::estimate::{self, Estimate, LIST_COST, MAP_COST, Path, STRUCT_COST, Size, sum};
use crate::eval::{Entry, Loop, Node};
use crate::lexer::{Issue, Literal, Token};
use crate::library::{self, Function, printf};
use crate::parser::{self, Expr, Item, Macro, MacroKind, Selection, Syntax};
use crate::pattern::Pattern;
use crate::types::{Kind, RESERVED, Type, unescape};
use crate::unify::{Unifier, most_general};
use crate::value::Val;
use crate::{CompileError, Env, Program};

pub(crate) fn compile(env: &Env, source: &str) -> Result<Program, CompileError> {
    let refuse = |issues| CompileError::Check(parser::report(source, issues));
    let expr = parser::parse(source).map_err(|issue| refuse(vec![issue]))?;
    let root = if env.for_devices { "device" } else { "self" };
    let root = env.variables.iter().find(|(name, _)| *name == root);
    let mut checker = Checker {
        env,
        root: root.map_or(Path::Unknown, |(_, declared)| Path::Declared(declared)),
        types: Unifier::default(),
        locals: Vec::new(),
        references: Vec::new(),
        issues: Vec::new(),
        invalid_literals: Vec::new(),
        siblings: Vec::new(),
        in_format: 0,
        last_list: Vec::new(),
        instantiation: None,
    };
    let top = checker.check(&expr);
    let result = checker.types.finish(&top.of);
    for (at, first, other) in std::mem::take(&mut checker.siblings) {
        let (first, other) = (checker.types.finish(&first), checker.types.finish(&other));
        if first != other {
            checker.invalid_literals.push(mismatch(at, &first, &other));
        }
    }
    if checker.types.is_exhausted() {
        return Err(refuse(vec![Issue::new(
            None,
            "the types of the expression are too complex",
        )]));
    }
    if let Some(issues) = [checker.issues, checker.invalid_literals]
        .into_iter()
        .find(|issues| !issues.is_empty())
    {
        return Err(refuse(issues));
    }
    match checker.instantiation {
        Some(message) => Err(CompileError::Instantiation(message)),
        None => Ok(Program {
            node: top.node,
            result,
            references: checker.references,
            cost: top.estimate.cost,
        }),
    }
}

struct Checker<'e> {
    env: &'e Env,
    /// The type of `self`. Kubernetes takes the sizes of all variables from it.
    root: Path<'e>,
    types: Unifier,
    /// The variables of enclosing macros, in the order of their slots.
    locals: Vec<(&'e str, Type, Estimate<'e>)>,
    references: Vec<&'static str>,
    issues: Vec<Issue>,
    /// Reported only if there are no type errors.
    invalid_literals: Vec<Issue>,
    /// Types of items of one literal that must be equal once type variables are known.
    siblings: Vec<(usize, Type, Type)>,
    /// Calls of `format` around the expression. Within one, literals may mix types.
    in_format: usize,
    /// The types of the items of the list literal that was checked last.
    last_list: Vec<Type>,
    instantiation: Option<String>,
}

struct Checked<'e> {
    node: Node,
    of: Type,
    estimate: Estimate<'e>,
}

/// Boxed, because the frames of the recursion hold many.
type Output<'e> = Box<Checked<'e>>;

fn output(node: Node, of: Type, estimate: Estimate<'_>) -> Output<'_> {
    Box::new(Checked { node, of, estimate })
}

fn mismatch(at: usize, expected: &Type, found: &Type) -> Issue {
    Issue::new(
        at,
        format!("expected type '{expected}' but found '{found}'"),
    )
}

fn literal<'e>(literal: &Literal) -> Output<'e> {
    let (of, size) = match literal {
        Literal::Null => (Type::NULL, 1),
        Literal::Bool(_) => (Type::BOOL, 1),
        Literal::Int(_) => (Type::INT, 1),
        Literal::Uint(_) => (Type::UINT, 1),
        Literal::Double(_) => (Type::DOUBLE, 1),
        Literal::String(text) => (Type::STRING, text.chars().count()),
        Literal::Bytes(bytes) => (Type::BYTES, bytes.len()),
        Literal::Duration(_) => (Type::DURATION, 1),
        Literal::Timestamp(_) => (Type::TIMESTAMP, 1),
    };
    let constant = if let Literal::Int(value) = literal {
        Some(*value)
    } else {
        None
    };
    output(
        Node::Literal(literal.clone()),
        of,
        Estimate {
            constant,
            ..Estimate::new(0, Size::exactly(size as u64))
        },
    )
}

/// The type that an identifier such as `int` denotes.
fn named_type(expr: &Expr<'_>) -> Option<(&'static str, Type)> {
    let (Syntax::Ident(last) | Syntax::Select(_, last, _)) = *expr.syntax else {
        return None;
    };
    let (name, of) = match last {
        "bool" => ("bool", Type::BOOL),
        "int" => ("int", Type::INT),
        "uint" => ("uint", Type::UINT),
        "double" => ("double", Type::DOUBLE),
        "string" => ("string", Type::STRING),
        "bytes" => ("bytes", Type::BYTES),
        "null_type" => ("null_type", Type::NULL),
        "list" => ("list", Type::list(Type::DYN)),
        "map" => ("map", Type::map_of(Type::DYN, Type::DYN)),
        "type" => ("type", Type::type_of(Type::DYN)),
        "optional_type" => ("optional_type", Type::optional(Type::DYN)),
        "Duration" => ("google.protobuf.Duration", Type::DURATION),
        "Timestamp" => ("google.protobuf.Timestamp", Type::TIMESTAMP),
        "IP" => ("net.IP", Type::of(Kind::Opaque("net.IP"))),
        "CIDR" => ("net.CIDR", Type::of(Kind::Opaque("net.CIDR"))),
        _ => return None,
    };
    expr.is_named(name).then_some((name, of))
}

/// The type of a field of `Object{..}` or `JSONPatch{..}`.
fn struct_field(name: &str, field: &str) -> Option<Type> {
    match (name, field) {
        ("JSONPatch", "op" | "path" | "from") => Some(Type::STRING),
        ("JSONPatch", _) if field != "value" => None,
        _ => Some(Type::DYN),
    }
}

/// The keys, values or items of a list or map literal.
#[derive(Default)]
struct Column {
    first: Option<Type>,
    joined: Option<Type>,
    size: Option<Size>,
    cost: u64,
}

impl<'e> Checker<'e> {
    fn fail(&mut self, issue: Issue) -> Output<'e> {
        self.issues.push(issue);
        output(
            Node::Literal(Literal::Null),
            Type::ERROR,
            Estimate::default(),
        )
    }

    fn undeclared(&mut self, at: usize, name: &str) -> Output<'e> {
        self.fail(Issue::new(
            at,
            format!("undeclared reference to '{name}' (in container '')"),
        ))
    }

    fn undefined(&mut self, at: usize, field: &str) -> Type {
        self.fail(Issue::new(at, format!("undefined field '{field}'")))
            .of
    }

    fn no_overload(
        &mut self,
        at: usize,
        name: &str,
        is_method: bool,
        types: &[Type],
    ) -> Output<'e> {
        let mut names: Vec<String> = types
            .iter()
            .map(|of| self.types.finish(of).to_string())
            .collect();
        let target = if is_method {
            names.remove(0) + "."
        } else {
            String::new()
        };
        self.fail(Issue::new(
            at,
            format!(
                "found no matching overload for '{name}' applied to '{target}({})'",
                names.join(", ")
            ),
        ))
    }

    fn expect_bool(&mut self, at: usize, found: &Type) -> bool {
        let is_bool = self.types.assign([(found, &Type::BOOL)]);
        self.issues
            .extend((!is_bool).then(|| mismatch(at, &Type::BOOL, found)));
        is_bool
    }

    fn check(&mut self, expr: &'e Expr<'e>) -> Output<'e> {
        let mut checked = match (self.variable(expr), &*expr.syntax) {
            (Some(variable), _) => variable,
            (_, Syntax::Literal(value)) => literal(value),
            (_, Syntax::Ident(name)) => self.undeclared(expr.at, name),
            (_, Syntax::Select(operand, field, selection)) => {
                let operand = self.check(operand);
                self.select(expr.at, *operand, field, *selection)
            }
            (
                _,
                Syntax::Call {
                    name: name @ ("_&&_" | "_||_"),
                    args,
                    ..
                },
            ) => self.logical(*name == "_||_", args),
            (_, Syntax::Call { name, target, args }) => {
                self.call(expr.at, name, target.as_ref(), args)
            }
            (_, Syntax::List(items)) => self.list(items),
            (_, Syntax::Map(entries)) => self.map(entries),
            (_, Syntax::Struct(name, fields)) => self.construct(expr.at, name, fields),
            (_, Syntax::Macro(syntax)) => {
                let target = self.check(&syntax.target);
                self.comprehension(expr.at, syntax, target)
            }
        };
        self.complete(&mut checked);
        checked
    }

    fn complete(&mut self, checked: &mut Checked<'e>) {
        checked.of = self.types.resolve(&checked.of);
        let estimate = &mut checked.estimate;
        estimate.size = estimate
            .size
            .or(estimate.path.size())
            .or_else(|| estimate::scalar_size(&checked.of));
    }

    /// The variable or type that an identifier or a qualified name refers to.
    fn variable(&mut self, expr: &Expr<'_>) -> Option<Output<'e>> {
        if let Some(slot) = self
            .locals
            .iter()
            .rposition(|(name, ..)| expr.is_named(name))
        {
            let (_, of, estimate) = &self.locals[slot];
            let size = estimate
                .path
                .size()
                .or(estimate::scalar_size(of))
                .or(estimate.size);
            return Some(output(
                Node::Local(slot),
                of.clone(),
                Estimate {
                    cost: 1,
                    size,
                    ..*estimate
                },
            ));
        }
        let estimate = Estimate {
            cost: 1,
            path: self.root,
            ..Estimate::default()
        };
        let Some((name, of)) = self
            .env
            .variables
            .iter()
            .find(|(name, _)| expr.is_named(name))
        else {
            return named_type(expr)
                .map(|(name, of)| output(Node::Type(name), Type::type_of(of), estimate));
        };
        if !self.references.contains(name) {
            self.references.push(name);
        }
        Some(output(Node::Variable(name), of.clone(), estimate))
    }

    fn select(
        &mut self,
        at: usize,
        operand: Checked<'e>,
        field: &str,
        selection: Selection,
    ) -> Output<'e> {
        let property = unescape(field);
        let (whole, is_optional) = match &operand.of.kind {
            Kind::Optional(value) => (&**value, true),
            _ => (&operand.of, selection == Selection::Optional),
        };
        let of = match &whole.kind {
            Kind::Map(map) => map.1.clone(),
            Kind::Object(_) => whole
                .field(&property)
                .cloned()
                .unwrap_or_else(|| self.undefined(at, field)),
            Kind::Struct(name) => {
                struct_field(name, field).unwrap_or_else(|| self.undefined(at, field))
            }
            Kind::Var(_) | Kind::Dyn | Kind::IntOrString | Kind::Error => {
                self.types.assign([(&Type::DYN, whole)]);
                Type::DYN
            }
            _ => {
                self.issues.push(Issue::new(
                    at,
                    format!("type '{whole}' does not support field selection"),
                ));
                Type::DYN
            }
        };
        // Kubernetes knows the size of `self.__namespace__`, but not of `self.namespace`.
        let (cost, path) = match selection {
            Selection::Test => (false, Path::Computed),
            Selection::Optional => (true, Path::Computed),
            Selection::Plain => (
                matches!(
                    operand.of.kind,
                    Kind::Map(_) | Kind::Object(_) | Kind::Struct(_)
                ),
                operand.estimate.path.step(self.root, |whole| {
                    whole
                        .field(&property)
                        .filter(|_| !RESERVED.contains(&field))
                        .or(whole.element().filter(|_| self.env.for_devices))
                }),
            ),
        };
        let of = match selection {
            Selection::Test => Type::BOOL,
            _ if is_optional => Type::optional(of),
            _ => of,
        };
        let estimate = Estimate {
            path,
            ..Estimate::new(sum([operand.estimate.cost, cost.into()]), None)
        };
        output(
            Node::Select(Box::new(operand.node), field.into(), selection),
            of,
            estimate,
        )
    }

    fn logical(&mut self, is_or: bool, args: &'e [Expr<'e>]) -> Output<'e> {
        let (mut nodes, mut of, mut cost) = (Vec::with_capacity(args.len()), Type::BOOL, 0);
        for arg in args {
            let term = self.check(arg);
            if !self.expect_bool(arg.at, &term.of) {
                of = Type::ERROR;
            }
            cost = sum([cost, term.estimate.cost]);
            nodes.push(term.node);
        }
        output(
            Node::Logical(is_or, nodes.into()),
            of,
            Estimate::new(cost, None),
        )
    }

    /// `cel.bind(name, value, body)`.
    fn bind(&mut self, name: &'e str, value: &'e Expr<'e>, body: &'e Expr<'e>) -> Output<'e> {
        let value = self.check(value);
        self.locals.push((name, value.of, value.estimate));
        let mut body = self.check(body);
        self.locals.pop();
        body.estimate.cost = sum([value.estimate.cost, LIST_COST, body.estimate.cost]);
        body.node = Node::Bind(Box::new([value.node, body.node]));
        body
    }

    fn call(
        &mut self,
        at: usize,
        name: &str,
        target: Option<&'e Expr<'e>>,
        args: &'e [Expr<'e>],
    ) -> Output<'e> {
        if self.env.for_devices
            && let ("bind", Some(target), [variable, value, body]) = (name, target, args)
            && let (Syntax::Ident("cel"), Syntax::Ident(variable)) =
                (&*target.syntax, &*variable.syntax)
        {
            return self.bind(variable, value, body);
        }
        let qualified = target.and_then(|target| match *target.syntax {
            Syntax::Ident(namespace) if namespace != "jsonpatch" || self.env.patch_types => {
                library::function(&format!("{namespace}.{name}"))
            }
            _ => None,
        });
        let target = target.filter(|_| qualified.is_none());
        let mut checked = Vec::with_capacity(args.len() + 1);
        self.in_format += usize::from(name == "format");
        for arg in target.into_iter().chain(args) {
            checked.push(self.check(arg));
        }
        self.in_format -= usize::from(name == "format");
        match qualified.or_else(|| library::function(name)) {
            Some(function) => self.apply(at, function, target.is_some(), args, checked),
            None => self.undeclared(at, name),
        }
    }

    /// Resolves the overloads of a call whose arguments have been checked.
    fn apply(
        &mut self,
        at: usize,
        function: &'static Function,
        is_method: bool,
        args: &[Expr<'_>],
        mut checked: Vec<Output<'e>>,
    ) -> Output<'e> {
        let types: Vec<Type> = checked.iter().map(|arg| arg.of.clone()).collect();
        let estimates: Vec<Estimate<'e>> = checked.iter().map(|arg| arg.estimate).collect();
        let mut found: Option<(Type, Estimate<'e>)> = None;
        for overload in &function.overloads {
            if overload.is_method != is_method || overload.parameters.len() != types.len() {
                continue;
            }
            let instance;
            let (parameters, result) = if overload.is_generic {
                let fresh = [self.types.fresh(), self.types.fresh()];
                let instantiate = |of: &Type| of.map_variables(&|variable| fresh[variable].clone());
                instance = overload
                    .parameters
                    .iter()
                    .map(instantiate)
                    .collect::<Vec<_>>();
                (&instance, instantiate(&overload.result))
            } else {
                (&overload.parameters, overload.result.clone())
            };
            if !self.types.assign(types.iter().zip(parameters)) {
                continue;
            }
            let result = self.types.resolve(&result);
            let (name, root) = (function.name, self.root);
            let own = estimate::Call {
                name,
                is_method,
                parameters,
                types: &types,
                args: &estimates,
                root,
            }
            .estimate();
            found = Some(match found {
                None => (result, own),
                Some((of, other)) => {
                    let size = own.size.into_iter().chain(other.size).reduce(Size::union);
                    let estimate = Estimate {
                        cost: own.cost.max(other.cost),
                        size,
                        entries: own.entries.or(other.entries),
                        ..other
                    };
                    (if of == result { of } else { Type::DYN }, estimate)
                }
            });
        }
        let Some((of, estimate)) = found else {
            return self.no_overload(at, function.name, is_method, &types);
        };
        if function.name == "format" {
            self.format_literal(at, &checked[0].node, &args[0]);
        }
        let zero = (function.name == "sum").then_some(Node::Literal(match of.kind {
            Kind::Uint => Literal::Uint(0),
            Kind::Double => Literal::Double(0.0),
            Kind::Duration => Literal::Duration(0),
            _ => Literal::Int(0),
        }));
        let nodes = checked.drain(..).map(|arg| arg.node).chain(zero).collect();
        output(self.plan(function, args, nodes), of, estimate)
    }

    /// The node of a call. Constant patterns are checked and conversions of constants done here.
    fn plan(&mut self, function: &'static Function, args: &[Expr<'_>], nodes: Box<[Node]>) -> Node {
        let name = function.name;
        let mut refuse = |is_validated: bool, message: String| {
            if is_validated {
                self.invalid_literals
                    .push(Issue::new(args[0].at, format!("invalid {name} argument")));
            }
            self.instantiation.get_or_insert(message);
        };
        match (name, &*nodes) {
            ("_?_:_", _) => return Node::Conditional(nodes),
            ("or" | "orValue", _) => return Node::Or(name == "orValue", nodes),
            ("matches" | "find" | "findAll", [_, Node::Literal(Literal::String(pattern)), ..]) => {
                let pattern = Pattern::shared(pattern);
                match pattern.cost() {
                    Ok(_) => return Node::Call(function, nodes, Some(pattern)),
                    Err(error) => refuse(name == "matches" && args.len() == 1, error.to_string()),
                }
            }
            (
                "bool" | "int" | "uint" | "double" | "string" | "duration" | "timestamp",
                [Node::Literal(value)],
            ) => match library::constant(function, value) {
                Ok(Val::Duration(nanos)) => return Node::Literal(Literal::Duration(nanos)),
                Ok(Val::Timestamp(time)) => return Node::Literal(Literal::Timestamp(time)),
                Ok(_) => {}
                Err(error) => refuse(matches!(name, "duration" | "timestamp"), error.to_string()),
            },
            _ => {}
        }
        Node::Call(function, nodes, None)
    }

    /// Checks a constant format string against a list literal.
    fn format_literal(&mut self, at: usize, target: &Node, list: &Expr<'_>) {
        if let (Node::Literal(Literal::String(format)), Syntax::List(items)) =
            (target, &*list.syntax)
            && let Err((item, message)) = printf::validate(format, &self.last_list)
        {
            self.invalid_literals.push(Issue::new(
                item.and_then(|item| items.get(item))
                    .map_or(at, |item| item.value.at),
                message,
            ));
        }
    }

    /// Checks a value of a literal; of `?value`, the type is that within the optional.
    fn item(&mut self, value: &'e Expr<'e>, optional: bool) -> Output<'e> {
        let mut item = self.check(value);
        match &item.of.kind {
            Kind::Optional(of) if optional => item.of = Type::clone(of),
            _ if optional && !item.of.is_unchecked() => self.issues.push(mismatch(
                value.at,
                &Type::optional(item.of.clone()),
                &item.of,
            )),
            _ => {}
        }
        item
    }

    fn join(&mut self, column: &mut Column, at: usize, item: &Checked<'e>) {
        column.cost = sum([column.cost, item.estimate.cost]);
        column.size = column
            .size
            .into_iter()
            .chain([item.estimate.bounds()])
            .reduce(Size::union);
        let first = column.first.get_or_insert_with(|| item.of.clone());
        if self.in_format == 0 && *first != item.of {
            self.siblings.push((at, first.clone(), item.of.clone()));
        }
        column.joined = Some(match &column.joined {
            None => item.of.clone(),
            Some(joined) if self.types.assign([(joined, &item.of)]) => {
                most_general(joined, &item.of)
            }
            Some(_) => Type::DYN,
        });
    }

    fn column_type(&mut self, column: &Column) -> (Type, Size) {
        (
            column.joined.clone().unwrap_or_else(|| self.types.fresh()),
            column.size.unwrap_or(Size::exactly(0)),
        )
    }

    fn list(&mut self, items: &'e [Item<'e>]) -> Output<'e> {
        let (mut column, mut nodes, mut types) = (Column::default(), Vec::new(), Vec::new());
        for Item { value, optional } in items {
            let item = self.item(value, *optional);
            self.join(&mut column, value.at, &item);
            nodes.push((item.node, *optional));
            types.push(item.of);
        }
        self.last_list = types;
        let (of, size) = self.column_type(&column);
        let estimate = Estimate::new(
            sum([column.cost, LIST_COST]),
            Size::exactly(items.len() as u64),
        );
        output(
            Node::List(nodes.into()),
            Type::list(of),
            Estimate {
                entries: Some((Size::exactly(1), size)),
                ..estimate
            },
        )
    }

    fn map(&mut self, entries: &'e [(Expr<'e>, Item<'e>)]) -> Output<'e> {
        let (mut keys, mut values, mut nodes) = (Column::default(), Column::default(), Vec::new());
        for (
            key_syntax,
            Item {
                value: syntax,
                optional,
            },
        ) in entries
        {
            let (key, value) = (self.check(key_syntax), self.item(syntax, *optional));
            self.join(&mut keys, key_syntax.at, &key);
            self.join(&mut values, syntax.at, &value);
            nodes.push(Entry {
                key: key.node,
                value: value.node,
                optional: *optional,
            });
        }
        let estimate = Estimate::new(
            sum([keys.cost, values.cost, MAP_COST]),
            Size::exactly(entries.len() as u64),
        );
        let (keys, values) = (self.column_type(&keys), self.column_type(&values));
        output(
            Node::Map(None, nodes.into()),
            Type::map_of(keys.0, values.0),
            Estimate {
                entries: Some((keys.1, values.1)),
                ..estimate
            },
        )
    }

    fn construct(
        &mut self,
        at: usize,
        name: &str,
        fields: &'e [(Token<'e>, Item<'e>)],
    ) -> Output<'e> {
        if !self.env.patch_types
            || !matches!(name, "Object" | "JSONPatch") && !name.starts_with("Object.")
        {
            return self.undeclared(at, name);
        }
        let (mut cost, mut nodes) = (STRUCT_COST, Vec::new());
        for (
            Token {
                text: field, at, ..
            },
            Item { value, optional },
        ) in fields
        {
            let value = self.item(value, *optional);
            let declared = struct_field(name, field).unwrap_or_else(|| self.undefined(*at, field));
            if !self.types.assign([(&declared, &value.of)]) {
                let message = format!(
                    "expected type of field '{field}' is '{declared}' but provided type is '{}'",
                    value.of
                );
                self.issues.push(Issue::new(*at, message));
            }
            cost = sum([cost, value.estimate.cost]);
            nodes.push(Entry {
                key: Node::Literal(Literal::String((*field).into())),
                value: value.node,
                optional: *optional,
            });
        }
        output(
            Node::Map(Some(name.into()), nodes.into()),
            Type::constructed(name),
            Estimate::new(cost, None),
        )
    }

    /// Declares the variables of a macro.
    fn enter(&mut self, at: usize, syntax: &Macro<'e>, target: &Checked<'e>) {
        let is_open = target.of.is_unchecked() || matches!(target.of.kind, Kind::Var(_));
        if is_open {
            self.types.assign([(&Type::DYN, &target.of)]);
        }
        if matches!(syntax.kind, MacroKind::OptMap | MacroKind::OptFlatMap) {
            let of = match &target.of.kind {
                Kind::Optional(value) => Type::clone(value),
                _ if is_open => Type::DYN,
                _ => {
                    self.no_overload(at, "hasValue", true, std::slice::from_ref(&target.of));
                    self.no_overload(at, "value", true, std::slice::from_ref(&target.of))
                        .of
                }
            };
            return self
                .locals
                .push((syntax.variables[0], of, Estimate::default()));
        }
        let (key, value) = match &target.of.kind {
            Kind::List(list) => (Type::INT, list.0.clone()),
            Kind::Map(map) => (map.0.clone(), map.1.clone()),
            _ if is_open => (Type::DYN, Type::DYN),
            _ => {
                let message = format!(
                    "expression of type '{}' cannot be range of a comprehension (must be list, map, or dynamic)",
                    target.of
                );
                self.issues.push(Issue::new(syntax.target.at, message));
                (Type::ERROR, Type::ERROR)
            }
        };
        let Estimate { path, entries, .. } = target.estimate;
        let key_path = path.step(self.root, |whole| {
            whole
                .parameters()
                .next()
                .filter(|_| matches!(whole.kind, Kind::Map(_)))
        });
        let key = (
            key,
            Estimate {
                path: key_path,
                ..Estimate::new(0, entries.map(|sizes| sizes.0))
            },
        );
        let value = (
            value,
            Estimate {
                path: path.step(self.root, Type::element),
                ..Estimate::new(0, entries.map(|sizes| sizes.1))
            },
        );
        let skipped =
            usize::from(syntax.variables.len() == 1 && matches!(target.of.kind, Kind::List(_)));
        for (name, (of, estimate)) in syntax
            .variables
            .iter()
            .zip([key, value].into_iter().skip(skipped))
        {
            self.locals.push((name, of, estimate));
        }
    }

    fn comprehension(
        &mut self,
        at: usize,
        syntax: &'e Macro<'e>,
        target: Output<'e>,
    ) -> Output<'e> {
        let outer = self.locals.len();
        self.enter(at, syntax, &target);
        let filter = syntax.filter.as_ref().map(|filter| self.check(filter));
        let body = self.check(&syntax.body);
        let key = self.locals[outer].1.clone();
        self.locals.truncate(outer);
        self.leave(at, syntax, &key, *target, filter, *body)
    }

    /// The type and cost of a macro: those of the loop that cel-go expands it to.
    fn leave(
        &mut self,
        at: usize,
        syntax: &Macro<'e>,
        key: &Type,
        target: Checked<'e>,
        filter: Option<Output<'e>>,
        body: Checked<'e>,
    ) -> Output<'e> {
        let (kind, range) = (syntax.kind, target.estimate);
        let step = sum([
            body.estimate.cost,
            filter.as_ref().map_or(0, |filter| filter.estimate.cost),
        ]);
        let looped = |once: u64, each: u64| {
            sum([
                range.cost,
                once,
                range.max().saturating_mul(sum([step, each])),
            ])
        };
        let mut expect_condition = |condition: &Type, branch: &Type| {
            if !self.types.assign([(condition, &Type::BOOL)]) {
                self.no_overload(
                    at,
                    "_?_:_",
                    false,
                    &[condition.clone(), branch.clone(), branch.clone()],
                );
            }
        };
        if let Some(filter) = &filter {
            expect_condition(&filter.of, &Type::list(body.of.clone()));
        }
        let (of, estimate) = match kind {
            MacroKind::ExistsOne => {
                expect_condition(&body.of, &Type::INT);
                (Type::BOOL, Estimate::new(looped(2, 2), None))
            }
            MacroKind::All | MacroKind::Exists => {
                self.expect_bool(syntax.body.at, &body.of);
                (
                    Type::BOOL,
                    Estimate::new(looped(1, if kind == MacroKind::All { 3 } else { 4 }), None),
                )
            }
            MacroKind::List => {
                let entries = Some((Size::exactly(1), Size::up_to(body.estimate.max())));
                (
                    Type::list(body.of.clone()),
                    Estimate {
                        entries,
                        ..Estimate::new(looped(LIST_COST + 1, LIST_COST + 2), range.bounds())
                    },
                )
            }
            MacroKind::TransformMap => (
                Type::map_of(key.clone(), body.of.clone()),
                Estimate::new(looped(MAP_COST + 1, 3), range.bounds()),
            ),
            MacroKind::TransformMapEntry => {
                let of = Type::map_of(self.types.fresh(), self.types.fresh());
                if !self.types.assign([(&body.of, &of)]) {
                    self.no_overload(at, "cel.@mapInsert", false, &[of.clone(), body.of.clone()]);
                }
                (of, Estimate::new(looped(MAP_COST + 1, 2), range.bounds()))
            }
            MacroKind::SortBy => {
                let (of, keys) = (Type::list(self.types.fresh()), Type::list(body.of.clone()));
                let is_ordered = library::function("sort").is_some_and(|sort| {
                    sort.overloads.iter().any(|overload| {
                        self.types
                            .assign([(&target.of, &of), (&keys, &overload.result)])
                    })
                });
                if !is_ordered {
                    self.no_overload(
                        at,
                        "@sortByAssociatedKeys",
                        true,
                        &[target.of.clone(), keys],
                    );
                }
                let sorting = estimate::sort_cost(
                    range.max(),
                    estimate::is_text(&body.of) || body.of.is_dyn(),
                );
                let cost = sum([looped(2 * LIST_COST + 3, LIST_COST + 2), sorting]);
                (
                    of,
                    Estimate::new(cost, Size::exactly(range.max().saturating_mul(range.max()))),
                )
            }
            MacroKind::OptMap => (
                Type::optional(body.of.clone()),
                Estimate::new(sum([range.cost, range.cost, LIST_COST + 3, step]), None),
            ),
            MacroKind::OptFlatMap => {
                let none = Type::optional(self.types.fresh());
                if !self.types.assign([(&body.of, &none)]) {
                    self.no_overload(at, "_?_:_", false, &[Type::BOOL, body.of.clone(), none]);
                }
                (
                    body.of.clone(),
                    Estimate::new(sum([range.cost, range.cost, LIST_COST + 2, step]), None),
                )
            }
        };
        let (has_two_variables, filter) = (
            syntax.variables.len() == 2,
            filter.map(|filter| filter.node),
        );
        output(
            Node::Loop(Box::new(Loop {
                kind,
                has_two_variables,
                target: target.node,
                filter,
                body: body.node,
            })),
            of,
            estimate,
        )
    }
}
