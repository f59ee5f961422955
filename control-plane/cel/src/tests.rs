//! Tests of the whole crate.

use std::cell::RefCell;

use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use serde_json::json;

use crate::fuzzing::{self, SAMPLE};
use crate::types::unescape;
use crate::{
    Bindings, Check, CompileError, Decision, Env, EvalError, Program, RUNTIME_BUDGET, Type, Value,
    escape,
};

pub(crate) fn seeded(cases: u32) -> Config {
    Config {
        cases,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..Config::default()
    }
}

fn table() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = include_str!("../testdata/expressions.txt").lines();
    lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| line.split_once("  =>  ").unwrap())
}

/// The estimated cost and the result of an expression about the sample, or its error.
fn outcome(source: &str) -> String {
    let (declared, object) = &*SAMPLE;
    let env = Env::new().variable("self", declared.clone());
    let program = match env.compile(source) {
        Ok(program) => program,
        Err(CompileError::Check(text) | CompileError::Instantiation(text)) => return text,
    };
    let show = Env::new()
        .variable("value", Type::DYN)
        .compile("'%s'.format([value])")
        .unwrap();
    let bindings = Bindings::new().bind("self", Value::typed(object, declared));
    let result = program
        .eval(&bindings, &mut { RUNTIME_BUDGET })
        .and_then(|value| {
            show.eval(&Bindings::new().bind("value", value), &mut {
                RUNTIME_BUDGET
            })
        });
    match result {
        Ok(value) => format!("{} {}", program.estimated_cost(), value.as_str().unwrap()),
        Err(error) => format!("{} error: {error}", program.estimated_cost()),
    }
}

fn json_of<'a>(
    program: &'a Program,
    bindings: &Bindings<'a>,
) -> Result<serde_json::Value, EvalError> {
    program.eval(bindings, &mut { RUNTIME_BUDGET })?.to_json()
}

#[test]
fn results_costs_and_errors_are_those_of_kubernetes() {
    let wrong = table().filter_map(|(source, expected)| {
        let outcome = outcome(source);
        let lines: Vec<&str> = outcome
            .lines()
            .filter(|line| !line.starts_with(" | "))
            .collect();
        (lines.join(" // ").trim_end() != expected).then(|| format!("{source}: {outcome}"))
    });
    assert_eq!(wrong.collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn an_error_shows_its_line() {
    assert_eq!(
        outcome("true &&\n'é' < nope"),
        "ERROR: <input>:2:7: undeclared reference to 'nope' (in container '')\n | 'é' < nope\n | .．....^"
    );
}

#[test]
fn patches_are_constructed() {
    let env = Env::new().variable("object", Type::DYN).with_patch_types();
    let object = json!({"spec": {"containers": [{"name": "a", "ratio": 0.5}]}});
    let run = |source| {
        json_of(
            &env.compile(source).unwrap(),
            &Bindings::new().bind("object", Value::json(&object)),
        )
    };
    assert_eq!(
        run(
            "Object{spec: Object.spec{?gone: object.?gone, containers: object.spec.containers.map(c, Object.spec.containers{name: c.name + '1', ratio: c.ratio * 4.0})}}"
        ),
        Ok(json!({"spec": {"containers": [{"name": "a1", "ratio": 2}]}}))
    );
    assert_eq!(
        run("[JSONPatch{op: 'add', path: '/' + jsonpatch.escapeKey('a/b~'), value: object.spec}]"),
        Ok(json!([{"op": "add", "path": "/a~1b~0", "value": object["spec"]}]))
    );
    assert_eq!(
        run("Object{spec: Object.status{}}")
            .unwrap_err()
            .to_string(),
        r#"unexpected type name "Object.status", expected "Object.spec", which matches field name path from root Object type"#
    );
    assert!(env.compile("JSONPatch{op: 1}").is_err() && Env::new().compile("Object{}").is_err());
}

#[test]
fn a_variable_is_evaluated_once_and_only_if_used() {
    let (costly, failing) = (
        Env::new().compile("lists.range(989).size()").unwrap(),
        Env::new().compile("1 / 0").unwrap(),
    );
    let env = Env::new().variables([
        ("costly", Type::INT),
        ("failing", Type::INT),
        ("invalid", Type::DYN),
    ]);
    let programs = ["variables.costly", "variables.failing", "variables.invalid"]
        .map(|source| env.compile(source).unwrap());
    let bindings = Bindings::new().variables([
        ("costly", Ok(&costly)),
        ("failing", Ok(&failing)),
        ("invalid", Err("why")),
    ]);
    assert_eq!(
        programs[0].eval(&bindings, &mut 1000).unwrap_err(),
        EvalError::Budget
    );
    let mut budget = 2000;
    for left in [997, 995] {
        assert_eq!(
            programs[0].eval(&bindings, &mut budget).unwrap().to_json(),
            Ok(json!(989))
        );
        assert_eq!(budget, left);
    }
    let error = |at: usize| json_of(&programs[at], &bindings).unwrap_err().to_string();
    assert_eq!(
        error(1),
        r#"composited variable "failing" fails to evaluate: division by zero"#
    );
    assert_eq!(
        error(2),
        r#"composited variable "invalid" fails to compile: why"#
    );
}

#[test]
fn a_pending_check_is_not_ignored_and_costs_nothing() {
    let env = Env::new()
        .variable("authorizer", Type::AUTHORIZER)
        .variable("authorizer.requestResource", Type::RESOURCE_CHECK);
    let source = "authorizer.serviceAccount('ns', 'sa').group('apps').resource('deployments').name('a').check('get').allowed() || true";
    let (program, thrice) = (
        env.compile(source).unwrap(),
        env.compile("[1, 2, 3].all(i, authorizer.requestResource.check('get').allowed())")
            .unwrap(),
    );
    assert!(thrice.references("authorizer.requestResource") && !thrice.references("authorizer"));
    let decision = RefCell::new(None);
    let decide = |_: &Check| decision.borrow().clone();
    let bindings = Bindings::new()
        .bind("authorizer", Value::authorizer())
        .bind(
            "authorizer.requestResource",
            Value::resource_check(Check::default()),
        )
        .authorizer(&decide);
    let check = Check {
        service_account: Some(("ns".into(), "sa".into())),
        verb: "get".into(),
        group: "apps".into(),
        resource: "deployments".into(),
        name: "a".into(),
        ..Check::default()
    };
    let mut budget = 400_000;
    assert_eq!(
        program.eval(&bindings, &mut budget).unwrap_err(),
        EvalError::Pending(Box::new(check))
    );
    decision.replace(Some(Decision {
        allowed: true,
        ..Decision::default()
    }));
    assert_eq!(
        program.eval(&bindings, &mut budget).unwrap().as_bool(),
        Some(true)
    );
    assert_eq!(budget, 49_994);
    assert_eq!(json_of(&thrice, &bindings), Err(EvalError::CostLimit));
}

#[test]
fn work_that_cel_go_does_not_count_is_limited() {
    let doubled = |seed: &str, step: &str, times| {
        format!(
            "[dyn({seed})]{}",
            format!(".map(a, dyn({step}))").repeat(times)
        )
    };
    let long = doubled("'aaaaaaaaaaaaaaaa'", "a + a", 10);
    for source in [
        "lists.range(9223372036854775807) == [] || true".to_owned(),
        doubled("[1]", "a + a", 60),
        doubled("1", "[a, a]", 60) + ".all(a, a == a)",
        doubled("'aaaaaaaaaaaaaaaa'", "a.replace('', a)", 4),
        format!("{long}.map(a, lists.range(1000).map(i, a).join())"),
        format!("{long}.map(a, '%s'.format([lists.range(1000).map(i, dyn(bytes(a)))]))"),
        format!("{long}.map(a, a.matches('a{{1000}}b'))"),
        format!("{long}.map(a, a.findAll('b*c|a'))"),
    ] {
        let (program, mut budget) = (Env::new().compile(&source).unwrap(), 40_000);
        let error = program
            .eval(&Bindings::new(), &mut budget)
            .map(drop)
            .unwrap_err();
        assert_eq!((error, budget), (EvalError::Budget, 0), "{source}");
    }
    assert!(
        outcome(&doubled("1", "[[a]]", 60)).ends_with("expected at most 100 levels of nesting")
    );
    assert!(outcome(&format!("[1]{}", ".map(a, {a: a})".repeat(60))).ends_with("too complex"));
}

#[test]
fn the_deepest_expressions_take_half_of_a_small_stack() {
    let nested = |open: &str, close: &str, depth| {
        format!("{}true{}", open.repeat(depth), close.repeat(depth))
    };
    let run = move || {
        for (open, close, most) in [
            ("(", ")", 100),
            ("dyn(", ")", 100),
            ("true ? true : ", "", 100),
            ("{'a': ", "}.a", 100),
            ("[1].exists_one(x, ", ")", 100),
            ("[1].all(x, true == (", "))", 50),
            ("", " == true", 250),
        ] {
            assert!(
                outcome(&nested(open, close, most)).ends_with(" true"),
                "{open}{close}"
            );
            for depth in [most + 1, 4000] {
                assert!(
                    outcome(&nested(open, close, depth)).contains("recursion"),
                    "{open}{close}"
                );
            }
        }
        assert!(outcome(&format!("[1]{}", ".map(x, x)".repeat(249))).ends_with(" [1]"));
        let names: Vec<String> = (0..=400).map(|at| format!("v{at}")).collect();
        let compile = |name: &String| {
            Env::new()
                .variables([(&**name, Type::DYN)])
                .compile(&format!("[1].map(x, variables.{name})[0]"))
                .unwrap()
        };
        let programs: Vec<Program> = names[1..].iter().map(compile).collect();
        let bindings = Bindings::new().variables(
            names
                .iter()
                .map(String::as_str)
                .zip(programs.iter().map(Ok)),
        );
        assert!(
            json_of(&programs[0], &bindings)
                .unwrap_err()
                .to_string()
                .ends_with("max recursion depth exceeded")
        );
    };
    std::thread::Builder::new()
        .stack_size(1 << 20)
        .spawn(run)
        .unwrap()
        .join()
        .unwrap();
}

proptest! {
    #![proptest_config(seeded(3000))]

    #[test]
    fn spliced_expressions_do_not_panic(picks: [prop::sample::Index; 6], noise in "[ -~é]{0,2}") {
        static SOURCES: std::sync::LazyLock<Vec<&str>> = std::sync::LazyLock::new(|| table().map(|(source, _)| source).collect());
        let [outer, inner] = [0, 1].map(|at| *picks[at].get(&SOURCES));
        let [a, b] = [2, 3].map(|at| outer.floor_char_boundary(picks[at].index(outer.len() + 1)));
        fuzzing::expression(format!("{}{noise}{}", &outer[..a], &outer[b..]).as_bytes());
        // Any value reaches any function through `dyn`.
        let field = picks[4].get(&["self.s", "self.i", "self.ints", "self.time", "self.names"]);
        fuzzing::expression(outer.replace(field, &format!("dyn({inner})")).as_bytes());
        fuzzing::expression(outer.replace(picks[5].get(&["1", "2", "3", "4"]), "9223372036854775807").as_bytes());
    }

    #[test]
    fn an_escaped_name_selects_its_property(property in "(a|__|-|/|[.]|in|dot){1,6}") {
        let field = escape(&property).unwrap();
        prop_assert_eq!(unescape(&field), property.as_str());
    }
}
