//! The entry point of the fuzz target `cel`.

use std::sync::LazyLock;

use serde_json::{Value as Json, json};

use crate::{Bindings, Decision, Env, ListType, RUNTIME_BUDGET, Type, Value};

/// A schema with a field of each kind, and an object of it.
pub(crate) static SAMPLE: LazyLock<(Type, Json)> = LazyLock::new(|| {
    let string = Type::STRING.with_max(400);
    let port = Type::object(
        "selfType.ports.@idx",
        [("name", string.clone()), ("port", Type::INT)],
    );
    let fields = [
        ("i", Type::INT),
        ("d", Type::DOUBLE),
        ("b", Type::BOOL),
        ("s", string.clone()),
        ("unset", string.clone()),
        ("a-b", string.clone()),
        ("namespace", string.clone()),
        ("long", Type::STRING.with_max(3_145_726)),
        ("data", Type::BYTES.with_max(100)),
        ("wait", Type::DURATION.with_max(32)),
        ("day", Type::DATE.with_max(12)),
        ("time", Type::TIMESTAMP.with_max(32)),
        ("either", Type::INT_OR_STRING.with_max(3_145_726)),
        ("ints", Type::list(Type::INT).with_max(20)),
        ("names", Type::list(string.clone()).with_max(10)),
        (
            "set",
            Type::list_of(string.clone(), ListType::Set).with_max(10),
        ),
        (
            "ports",
            Type::list_of(port, ListType::Map(vec!["name".to_owned()])).with_max(10),
        ),
        ("labels", Type::map(string).with_max(10)),
    ];
    let object = json!({
        "i": 3, "d": 2, "b": true, "s": "héllo wörld", "a-b": "dash", "namespace": "ns", "long": "a,b", "data": "aGk=",
        "wait": "1h30m", "day": "2024-02-29", "time": "2024-02-29T23:30:15.25+02:00", "either": "50%", "ints": [3, 1, 2],
        "names": ["b", "a"], "set": ["x", "y"], "ports": [{"name": "http", "port": 80}, {"name": "dns", "port": 53}],
        "labels": {"app": "web"},
    });
    (Type::object("selfType", fields), object)
});

/// Compiles the bytes up to the first zero as an expression, and evaluates it on the JSON after it or on a sample.
/// Must return, without a panic, for any input.
pub fn expression(input: &[u8]) {
    let mut parts = input.splitn(2, |byte| *byte == 0);
    let source = String::from_utf8_lossy(parts.next().unwrap_or_default());
    let given: Option<Json> = parts
        .next()
        .and_then(|text| serde_json::from_slice(text).ok());
    let (declared, sample) = &*SAMPLE;
    let object = given.as_ref().unwrap_or(sample);
    let env = Env::new()
        .variable("self", declared.clone())
        .variable("oldSelf", declared.clone())
        .variable("object", Type::DYN)
        .variable("authorizer", Type::AUTHORIZER)
        .with_patch_types();
    let Ok(program) = env.compile(&source) else {
        return;
    };
    let bindings = Bindings::new()
        .bind("self", Value::typed(object, declared))
        .bind("oldSelf", Value::typed(sample, declared))
        .bind("object", Value::json(object))
        .bind("authorizer", Value::authorizer())
        .authorizer(&|_| Some(Decision::default()));
    drop(
        program
            .eval(&bindings, &mut { RUNTIME_BUDGET })
            .and_then(|value| value.to_json()),
    );
}
