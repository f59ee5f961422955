//! Type variables and cel-go's rules of assignability.

use crate::types::{Kind, Type};

/// Steps that all type inference of one expression may take. Types can double in size with each macro.
const MAX_STEPS: u32 = 2_000_000;
/// The most levels of a type.
const MAX_DEPTH: u32 = 100;
/// The most parts of a type, not counting the fields of objects.
const MAX_PARTS: u32 = 500;

#[derive(Default)]
pub(crate) struct Unifier {
    bindings: Vec<Option<Type>>,
    /// Overwritten bindings, to undo a failed attempt.
    trail: Vec<(usize, Option<Type>)>,
    steps: u32,
}

/// Whether `a` is at most as specific as `b`.
fn is_general(a: &Type, b: &Type) -> bool {
    match (&a.kind, &b.kind) {
        (Kind::Dyn | Kind::IntOrString | Kind::Var(_), _) | (Kind::Type(_), Kind::Type(_)) => true,
        _ => {
            a.same_kind(b)
                && a.parameters()
                    .zip(b.parameters())
                    .all(|(a, b)| is_general(a, b))
        }
    }
}

pub(crate) fn most_general(a: &Type, b: &Type) -> Type {
    if is_general(a, b) {
        a.clone()
    } else {
        b.clone()
    }
}

impl Unifier {
    /// Whether a limit was exceeded, after which results are meaningless.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.steps > MAX_STEPS
    }

    fn step(&mut self, depth: u32) -> bool {
        self.steps = if depth > MAX_DEPTH {
            u32::MAX
        } else {
            self.steps.saturating_add(1)
        };
        !self.is_exhausted()
    }

    pub(crate) fn fresh(&mut self) -> Type {
        self.bindings.push(None);
        Type::of(Kind::Var(self.bindings.len() - 1))
    }

    /// Makes each value assignable to its declared type, or changes nothing.
    pub(crate) fn assign<'t>(
        &mut self,
        pairs: impl IntoIterator<Item = (&'t Type, &'t Type)>,
    ) -> bool {
        self.trail.clear();
        let is_assignable = pairs.into_iter().all(|(a, b)| self.unify(a, b, 0));
        while !is_assignable && let Some((variable, before)) = self.trail.pop() {
            self.bindings[variable] = before;
        }
        is_assignable
    }

    fn unify(&mut self, a: &Type, b: &Type, depth: u32) -> bool {
        if !self.step(depth) {
            return true;
        }
        if let Kind::Var(variable) = b.kind {
            let was_bound = self.bindings[variable].is_some();
            let is_bound = self.bind(variable, a, depth);
            if is_bound || was_bound {
                return is_bound;
            }
        }
        match (&a.kind, &b.kind) {
            (Kind::Var(variable), _) => self.bind(*variable, b, depth),
            (Kind::Type(_), Kind::Type(_)) => true,
            _ if a.is_unchecked() || b.is_unchecked() => true,
            (Kind::Null, other) | (other, Kind::Null) => matches!(
                other,
                Kind::Null
                    | Kind::Object(_)
                    | Kind::Struct(_)
                    | Kind::Opaque(_)
                    | Kind::Optional(_)
                    | Kind::Duration
                    | Kind::Timestamp
                    | Kind::Date
            ),
            _ => {
                a.same_kind(b)
                    && a.parameters()
                        .zip(b.parameters())
                        .all(|(a, b)| self.unify(a, b, depth + 1))
            }
        }
    }

    fn bind(&mut self, variable: usize, value: &Type, depth: u32) -> bool {
        if matches!(value.kind, Kind::Var(other) if other == variable) {
            return true;
        }
        let bound = self.bindings[variable].clone();
        let value = match &bound {
            Some(bound) if bound == value => return true,
            Some(bound) if !self.unify(value, bound, depth + 1) => return false,
            Some(bound) => most_general(value, bound),
            None => value.clone(),
        };
        if self.occurs(variable, &value, 0) {
            return bound.is_some();
        }
        self.trail
            .push((variable, self.bindings[variable].replace(value)));
        true
    }

    fn occurs(&mut self, variable: usize, within: &Type, depth: u32) -> bool {
        !self.step(depth)
            || match within.kind {
                Kind::Var(other) if other == variable => true,
                Kind::Var(other) => self.bindings[other]
                    .clone()
                    .is_some_and(|bound| self.occurs(variable, &bound, depth + 1)),
                _ => within
                    .parameters()
                    .any(|part| self.occurs(variable, part, depth + 1)),
            }
    }

    /// The type with its bound variables replaced.
    pub(crate) fn resolve(&mut self, of: &Type) -> Type {
        let before = self.steps;
        let resolved = self.substitute(of, 0);
        if self.steps - before > MAX_PARTS {
            self.steps = u32::MAX;
        }
        if self.is_exhausted() {
            Type::ERROR
        } else {
            resolved
        }
    }

    fn substitute(&mut self, of: &Type, depth: u32) -> Type {
        if !self.step(depth) {
            return Type::ERROR;
        }
        match of.kind {
            Kind::Var(variable) => match self.bindings[variable].clone() {
                Some(bound) => self.substitute(&bound, depth + 1),
                None => of.clone(),
            },
            _ => of.map_parameters(|part| self.substitute(part, depth + 1)),
        }
    }

    /// The type with its bound variables replaced, and `dyn` for the others.
    pub(crate) fn finish(&mut self, of: &Type) -> Type {
        self.resolve(of).map_variables(&|_| Type::DYN)
    }
}
