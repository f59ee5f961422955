//! Tests of the whole crate.

use crate::fuzzing::SAMPLE;
use crate::{Bindings, CompileError, Env, RUNTIME_BUDGET, Type, Value};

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

#[test]
fn an_expression_has_a_cost_and_a_result() {
    assert_eq!(outcome("self.i + 1"), "3 4");
}
