//! The variables that admission declares to CEL, and the compilation of expressions.

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use pintle_cel::{CompileError, Env, Program, Type};
use pintle_kube_types::{ErrorList, FieldError, Path};
use pintle_util::sort::CollectTree as _;

static REQUEST: LazyLock<Type> = LazyLock::new(|| {
    let strings = |name, fields: [&str; 3]| Type::object(name, fields.map(|it| (it, Type::STRING)));
    let kind = strings("kubernetes.GroupVersionKind", ["group", "version", "kind"]);
    let resource = strings(
        "kubernetes.GroupVersionResource",
        ["group", "version", "resource"],
    );
    let user = [
        ("username", Type::STRING),
        ("uid", Type::STRING),
        ("groups", Type::list(Type::STRING)),
        ("extra", Type::map(Type::list(Type::STRING))),
    ];
    let fields = [
        ("kind", kind.clone()),
        ("resource", resource.clone()),
        ("subResource", Type::STRING),
        ("requestKind", kind),
        ("requestResource", resource),
        ("requestSubResource", Type::STRING),
        ("name", Type::STRING),
        ("namespace", Type::STRING),
        ("operation", Type::STRING),
        ("userInfo", Type::object("kubernetes.UserInfo", user)),
        ("dryRun", Type::BOOL),
        ("options", Type::DYN),
    ];
    Type::object("kubernetes.AdmissionRequest", fields)
});

static NAMESPACE: LazyLock<Type> = LazyLock::new(|| {
    let metadata = [
        ("name", Type::STRING),
        ("generateName", Type::STRING),
        ("namespace", Type::STRING),
        ("labels", Type::map(Type::STRING)),
        ("annotations", Type::map(Type::STRING)),
        // Spelled as in Kubernetes, where it also never has a value.
        ("UID", Type::STRING),
        ("creationTimestamp", Type::TIMESTAMP),
        ("deletionGracePeriodSeconds", Type::INT),
        ("deletionTimestamp", Type::TIMESTAMP),
        ("generation", Type::INT),
        ("resourceVersion", Type::STRING),
        ("finalizers", Type::list(Type::STRING)),
    ];
    let condition = [
        ("status", Type::STRING),
        ("type", Type::STRING),
        ("lastTransitionTime", Type::TIMESTAMP),
        ("message", Type::STRING),
        ("reason", Type::STRING),
    ];
    let conditions = Type::list(Type::object("kubernetes.NamespaceCondition", condition));
    let spec = [("finalizers", Type::list(Type::STRING))];
    let status = [("conditions", conditions), ("phase", Type::STRING)];
    let fields = [
        (
            "metadata",
            Type::object("kubernetes.NamespaceMetadata", metadata),
        ),
        ("spec", Type::object("kubernetes.NamespaceSpec", spec)),
        ("status", Type::object("kubernetes.NamespaceStatus", status)),
    ];
    Type::object("kubernetes.Namespace", fields)
});

/// What an expression is for, which decides its result type and what it may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Variable,
    /// A match condition or a validation.
    Condition,
    Message,
    AuditAnnotation,
    ApplyConfiguration,
    JsonPatch,
}

impl Purpose {
    /// Kubernetes' message if the result type is wrong.
    fn refuses(self, result: &Type) -> Option<String> {
        let found = if *result == Type::NULL {
            "null_type".to_owned()
        } else {
            result.to_string()
        };
        let expected = match self {
            Self::Variable => return None,
            Self::AuditAnnotation if matches!(&*found, "string" | "null_type") => return None,
            Self::AuditAnnotation => "one of [string null_type]",
            Self::Condition => "bool",
            Self::Message => "string",
            Self::ApplyConfiguration => "Object",
            Self::JsonPatch => "list(JSONPatch)",
        };
        (found != expected).then(|| format!("must evaluate to {expected} but got {found}"))
    }
}

/// An expression with its program, or with the reason why it has none.
#[derive(Debug)]
pub(crate) struct Expression {
    pub(crate) source: String,
    pub(crate) program: Result<Program, String>,
}

impl Expression {
    pub(crate) fn references(&self, variable: &str) -> bool {
        let program = self.program.as_ref();
        program.is_ok_and(|program| program.references(variable))
    }

    /// Adds the error of an expression that did not compile.
    pub(crate) fn report(&self, errors: &mut ErrorList, path: &Path) {
        if let Err(detail) = &self.program {
            errors.push(FieldError::invalid(path, &self.source, detail));
        }
    }
}

/// The declarations for the expressions of one webhook or policy.
pub(crate) struct Environment {
    base: Env,
    variables: HashMap<String, Type>,
}

impl Environment {
    /// For evaluation, where objects and parameters are `dyn`.
    pub(crate) fn new(has_params: bool) -> Self {
        Self::typed(Type::DYN, has_params.then_some(Type::DYN))
    }

    /// For type checking against a kind.
    pub(crate) fn typed(object: Type, params: Option<Type>) -> Self {
        let mut base = Env::new()
            .variable("object", object.clone())
            .variable("oldObject", object)
            .variable("request", REQUEST.clone())
            .variable("namespaceObject", NAMESPACE.clone());
        if let Some(params) = params {
            base = base.variable("params", params);
        }
        Self {
            base,
            variables: HashMap::new(),
        }
    }

    /// Compiles one of a policy's variables and declares it to later expressions.
    pub(crate) fn declare(&mut self, name: &str, source: &str) -> Expression {
        let expression = self.compile(source, Purpose::Variable);
        let program = expression.program.as_ref();
        let declared = program.map_or(Type::DYN, |it| it.result_type().clone());
        self.variables.insert(name.to_owned(), declared);
        expression
    }

    /// Compiles an expression without looking at its result type.
    pub(crate) fn check(&self, source: &str, purpose: Purpose) -> Result<Program, CompileError> {
        let mut env = self.base.clone();
        if !self.variables.is_empty() {
            // Declaring all of them to each expression would take quadratic time.
            let words = source.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let named: BTreeMap<&str, &Type> = words
                .filter_map(|word| Some((word, self.variables.get(word)?)))
                .collect_tree();
            env = env.variables(named.into_iter().map(|(name, of)| (name, of.clone())));
        }
        if purpose != Purpose::Message {
            env = env
                .variable("authorizer", Type::AUTHORIZER)
                .variable("authorizer.requestResource", Type::RESOURCE_CHECK);
        }
        if matches!(purpose, Purpose::ApplyConfiguration | Purpose::JsonPatch) {
            env = env.with_patch_types();
        }
        env.compile(source)
    }

    pub(crate) fn compile(&self, source: &str, purpose: Purpose) -> Expression {
        let program = match self.check(source, purpose) {
            Ok(program) => match purpose.refuses(program.result_type()) {
                Some(detail) => Err(detail),
                None => Ok(program),
            },
            Err(CompileError::Check(text)) => Err(format!("compilation failed: {text}")),
            Err(CompileError::Instantiation(text)) => {
                Err(format!("program instantiation failed: {text}"))
            }
        };
        Expression {
            source: source.to_owned(),
            program,
        }
    }

    /// Adds an error if the expression does not compile.
    pub(crate) fn validate(
        &self,
        errors: &mut ErrorList,
        path: &Path,
        source: &str,
        purpose: Purpose,
    ) {
        self.compile(source, purpose).report(errors, path);
    }
}
