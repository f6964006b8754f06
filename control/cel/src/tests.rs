use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

fn run_with(rule: &str, schema: &Value, value: &Value) -> Outcome {
    let schema = Structural::read(schema);
    let activation = Activation {
        value,
        old: None,
        optional: false,
        schema: &schema,
    };
    Program::read(rule)
        .unwrap()
        .run(&activation, &mut Budget::of_request())
}

fn run(rule: &str) -> Outcome {
    run_with(
        rule,
        &json!({}),
        &json!({"a": 1, "list": [1, 2, 3], "text": "abc", "map": {"x": 1}, "none": null}),
    )
}

#[test]
fn expressions_are_true() {
    let rules = [
        "self.a == 1 && self.list.size() == 3",
        "self.list.all(x, x > 0) && self.list.exists(x, x == 2) && self.list.exists_one(x, x == 2)",
        "self.list.map(x, x * 2) == [2, 4, 6]",
        "self.list.filter(x, x > 1) == [2, 3]",
        "self.list.map(x, x > 1, x * x) == [4, 9]",
        "self.list.all(i, x, x == i + 1)",
        "has(self.a) && !has(self.b)",
        "self.?b.orValue(7) == 7 && self.?a.hasValue()",
        "self.?a.optMap(x, x + 1).orValue(0) == 2",
        "self.text.matches('^a.c$') && self.text.startsWith('a') && self.text.endsWith('c')",
        "self.text.substring(1, 2) == 'b' && self.text.upperAscii() == 'ABC' && 'a,b'.split(',') == ['a', 'b']",
        "['a', 'b'].join('-') == 'a-b' && 'abcabc'.replace('b', 'x') == 'axcaxc'",
        "'x' in self.map && 2 in self.list && !('y' in self.map)",
        "1 == 1.0 && 1u == 1 && 2 > 1.5",
        "int('7') == 7 && string(7) == '7' && double(1) == 1.0 && type(1) == int",
        "timestamp('2026-01-01T00:00:00Z').getFullYear() == 2026",
        "timestamp('2026-01-01T00:00:00Z') + duration('24h') == timestamp('2026-01-02T00:00:00Z')",
        "duration('90m').getMinutes() == 90 && duration('1h') > duration('59m')",
        "quantity('1Gi').isGreaterThan(quantity('1G')) && isQuantity('100m') && !isQuantity('x')",
        "quantity('1').add(quantity('500m')).compareTo(quantity('1500m')) == 0 && quantity('2').asInteger() == 2",
        "sign(quantity('-1')) == -1",
        "ip('10.0.0.1').family() == 4 && isIP('fd00::1') && cidr('10.0.0.0/8').containsIP('10.1.2.3')",
        "cidr('10.0.0.0/8').containsCIDR('10.1.0.0/16') && cidr('10.1.2.3/8').masked() == cidr('10.0.0.0/8')",
        "ip.isCanonical('fd00::1') && !ip.isCanonical('fd00:0::1')",
        "url('https://example.com:80/a?b=c').getPort() == '80' && url('https://example.com/a?b=c').getQuery()['b'] == ['c']",
        "isURL('https://example.com') && !isURL('a b') && !isURL('http://#%blah$#@')",
        "url('/a b').getEscapedPath() == '/a%20b' && url('http://[::1]:8/').getHostname() == '::1'",
        "format.uri().validate('a b').value()[0].contains('invalid URI for request')",
        "type(ip('10.0.0.1')) == net.IP && type(cidr('10.0.0.0/8')) == net.CIDR && type(net.IP) == type",
        "type(url('/a')) == type(url('/b')) && type(quantity('1')) != type(semver('1.0.0'))",
        "type(timestamp(0)) == google.protobuf.Timestamp && type(duration('1s')) == google.protobuf.Duration",
        "timestamp('9999-12-31T23:59:59Z') > timestamp('9999-12-30T22:00:01Z')",
        "string(timestamp('9999-12-31T23:59:59.5Z')) == '9999-12-31T23:59:59.5Z'",
        "int(timestamp('9999-12-31T23:59:59Z')) == 253402300799 && timestamp(253402300799).getFullYear() == 9999",
        "timestamp('9999-12-31T23:59:59Z').getHours('America/New_York') == 18",
        "timestamp('0001-01-01T02:00:00+02:00') == timestamp(-62135596800)",
        "semver('1.2.3').isLessThan(semver('1.10.0')) && semver('1.0.0-alpha').compareTo(semver('1.0.0')) == -1",
        "semver('v01.2', true) == semver('1.2.0') && !isSemver('v1.2.0') && !isSemver('1..0', true) && !isSemver('1.0.0-', true)",
        "!isCIDR('10.0.0.0/08') && !isCIDR('10.0.0.0/33') && !cidr('10.0.0.0/8').containsIP('::1') && string(cidr('::/0')) == '::/0'",
        "sets.contains([1, 2, 3], [2]) && sets.equivalent([1, 2], [2, 1, 1]) && !sets.intersects([1], [2])",
        "[1, 2, 2].isSorted() && [1, 2].sum() == 3 && [3, 1].min() == 1 && [1, 2, 1].lastIndexOf(1) == 2",
        "'abc 123'.find('[0-9]+') == '123' && 'a1b2'.findAll('[0-9]') == ['1', '2']",
        "format.dns1123Label().validate('ok') == optional.none() && format.dns1123Label().validate('-').hasValue()",
        "'%s has %d'.format(['a', 3]) == 'a has 3'",
        "cel.bind(x, self.a + 1, x == 2)",
        "dyn(self.text) == 'abc' && {'a': 1}['a'] == 1 && {'a': 1}.a == 1",
        "self.none == null",
        "false ? 1 / 0 == 1 : true",
        "true || 1 / 0 == 1",
        "[0, 1].exists(x, 1 / x == 1) && ![0, 2].all(x, 1 / x == 1) && [0, 1].exists(i, x, 1 / x == 1)",
        "[1, 2, 3].transformList(i, x, x > 1, i * x) == [2, 6] && {'a': 1}.transformMap(k, v, v + 1) == {'a': 2}",
        "'%.2f %e %x %X %b %s'.format([1, 1500.0, 'az', -255, -5, {'b': 1, 'a': 2}]) == '1.00 1.500000e+03 617a -FF -101 {a: 2, b: 1}'",
        "strings.quote('a\\n\"') == '\"a\\\\n\\\\\"\"' && base64.decode('aGVsbG8') == b'hello'",
        "!isIP('::ffff:10.0.0.1') && optional.of([1])[0].orValue(2) == 1",
        "timestamp('2026-07-01T00:00:00Z').getHours('Europe/Berlin') == 2",
        "[3, 1, 2].sort() == [1, 2, 3] && ['bb', 'a'].sortBy(x, size(x)) == ['a', 'bb'] && lists.range(3) == [0, 1, 2]",
        "[[1], [[2]]].flatten(2) == [1, 2] && [[1], [[2]]].flatten() == [1, [2]] && [1, 2].last().value() == 2",
        "[optional.of(1), optional.none()].unwrapOpt() == [1] && optional.unwrap([optional.of(1)]) == [1]",
        "{'a': 1}.transformMapEntry(k, v, {v: k}) == {1: 'a'} && ![].first().hasValue()",
    ];
    for rule in rules {
        assert_eq!(run(rule), Outcome::Value(ResultValue::Bool(true)), "{rule}");
    }
}

#[test]
fn errors_match_upstream() {
    for (rule, why) in [
        ("self.b == 1", "no such key: b"),
        ("self.list[3] == 1", "index out of bounds: 3"),
        ("1 / 0 == 1", "division by zero"),
        ("9223372036854775807 + 1 == 0", "integer overflow"),
        ("self.a == 1 && self.text + 1 == ''", "no such overload"),
        (
            "timestamp('9999-12-31T23:59:59Z') + duration('1s') == timestamp(0)",
            "timestamp overflow",
        ),
        (
            "timestamp('9999-12-31T23:59:59-01:00') == timestamp(0)",
            "timestamp overflow",
        ),
        (
            "timestamp('0001-01-01T00:00:00Z') - duration('1s') == timestamp(0)",
            "timestamp overflow",
        ),
        (
            "timestamp('2026-01-01T00:00Z') == timestamp(0)",
            "timestamp must be an RFC 3339 string",
        ),
        (
            "url('a b').getHost() == ''",
            "URL parse error during conversion from string: parse \"a b\": invalid URI for request",
        ),
    ] {
        let outcome = run(rule);
        assert!(
            matches!(&outcome, Outcome::Failed(failure) if failure.to_string() == why),
            "{rule}: {outcome:?}"
        );
    }
    let error = Program::read("self.a ==").unwrap_err();
    assert!(error.ends_with("\n | self.a ==\n | .........^"), "{error}");
}

#[test]
fn schema_determines_types_and_names() {
    let schema = json!({"type": "object", "properties": {
        "when": {"type": "string", "format": "date-time"},
        "long": {"type": "string", "format": "duration"},
        "number": {"type": "number"},
        "a-b": {"type": "string"},
        "namespace": {"type": "string"},
        "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
    }});
    let value = json!({
        "when": "9999-12-31T23:59:59Z",
        "long": "1h",
        "number": 1,
        "a-b": "x",
        "namespace": "n",
        "set": ["b", "a"],
    });
    for rule in [
        "self.when > timestamp('2027-01-01T00:00:00Z')",
        "self.long == duration('60m')",
        "type(self.number) == double",
        "self.a__dash__b == 'x' && self.__namespace__ == 'n'",
        "self.set == ['a', 'b'] && self.set != ['a', 'a']",
    ] {
        assert_eq!(
            run_with(rule, &schema, &value),
            Outcome::Value(ResultValue::Bool(true)),
            "{rule}"
        );
    }
}

#[test]
fn evaluation_stops_when_the_budget_is_used_up() {
    let value = Value::Array((0..2_000).map(Value::from).collect());
    let schema = json!({"type": "array", "items": {"type": "integer"}});
    assert_eq!(
        run_with(
            "self.all(a, self.all(b, self.all(c, a + b + c >= 0)))",
            &schema,
            &value
        ),
        Outcome::Spent
    );
    let doubling = format!(
        "size({}) > 0",
        (0..60).fold("'aaaaaaaaaa'".to_owned(), |x, _| format!(
            "[{x}].map(y, y + y)[0]"
        ))
    );
    // The expression is too deep for the parser, or its value exceeds the budget.
    match Program::read(&doubling) {
        Ok(_) => assert_eq!(run(&doubling), Outcome::Spent),
        Err(error) => assert!(error.to_lowercase().contains("recursion"), "{error}"),
    }
    let squared = "self.map(a, self).size() == 2000";
    assert_eq!(
        run_with(squared, &schema, &value),
        Outcome::Value(ResultValue::Bool(true))
    );
}

#[test]
fn checks_find_unknown_names_and_estimate_cost() {
    let schema = Structural::read(&json!({
        "type": "object",
        "properties": {
            "x": {
                "type": "array",
                "items": {
                    "type": "object",
                    "properties": {"y": {"type": "array", "items": {"type": "string"}}},
                },
            },
            "m": {"type": "array", "maxItems": 10, "items": {"type": "integer"}},
        },
    }));
    let check = |rule: &str, whole: bool| {
        Program::read(rule)
            .unwrap()
            .check(&schema, whole, false)
            .map(|checked| checked.cost)
    };
    assert_eq!(
        check("self.z == 1", false).unwrap_err(),
        "ERROR: <input>:1:5: undefined field 'z'\n | self.z == 1\n | ....^"
    );
    assert!(
        check("self.x.all(a, a.w == 1)", false)
            .unwrap_err()
            .contains("undefined field 'w'")
    );
    assert!(
        check("other == 1", false)
            .unwrap_err()
            .contains("undeclared reference to 'other'")
    );
    assert!(check("type(ip('::1')) == net.IP", false).is_ok());
    assert!(
        check("type(url('/')) == kubernetes.URL", false)
            .unwrap_err()
            .contains("reference to 'kubernetes'")
    );
    assert!(check("self.metadata.name == 'a'", true).is_ok());
    let error = check("self.metadata.name == 'a'", false).unwrap_err();
    assert!(error.contains("undefined field 'metadata'"), "{error}");
    assert!(check("self.m.all(a, a > 0)", false).unwrap() < 1_000);
    assert!(check("self.x.all(a, a.y.all(b, b == ''))", false).unwrap() > 1_000_000_000);
}

proptest! {
    #[test]
    fn any_expression_runs_without_panic(text in "[a-z0-9 .()\\[\\]'?:+<>=&|!,{}-]{0,60}") {
        if let Ok(program) = Program::read(&text) {
            let value = json!({"a": [1, 2], "b": "c"});
            let activation = Activation { value: &value, old: None, optional: true, schema: &ANY };
            let _ = program.check(&ANY, true, true);
            let _ = program.run(&activation, &mut Budget::of_request());
        }
    }

    #[test]
    fn methods_accept_any_arguments_without_panic(
        name in prop_oneof![Just("substring"), Just("indexOf"), Just("lastIndexOf"), Just("charAt"), Just("replace"),
            Just("split"), Just("slice"), Just("findAll"), Just("format"), Just("join"), Just("containsIP")],
        target in prop_oneof![Just("'aäb'"), Just("[1, 'a']"), Just("cidr('::/0')"), Just("cidr('10.0.0.0/0')")],
        args in proptest::collection::vec(prop_oneof![Just("''"), Just("'a'"), Just("0"), Just("-1"), Just("9"), Just("['%d']")], 0..3),
    ) {
        let program = Program::read(&format!("{target}.{name}({})", args.join(", "))).unwrap();
        let activation = Activation { value: &Value::Null, old: None, optional: false, schema: &ANY };
        let _ = program.run(&activation, &mut Budget::of_request());
    }
}

/// The costs come from `TestCostEstimation` in apiextensions-apiserver. They decide which CRDs are
/// accepted.
#[test]
fn cost_estimates_match_upstream() {
    let list = |of: &str| json!({"type": "array", "items": {"type": of}});
    let list_in =
        |format: &str| json!({"type": "array", "items": {"type": "string", "format": format}});
    let map = |of: Value| json!({"type": "object", "additionalProperties": of});
    let text = |max: Option<u64>| json!({"type": "string", "maxLength": max});
    let short =
        json!({"type": "array", "maxItems": 10, "items": {"type": "string", "maxLength": 10}});
    let ten = json!({"type": "array", "maxItems": 10, "items": {"type": "number"}});
    let texts = json!({
        "type": "object",
        "properties": {"str": text(None), "before": text(Some(2)), "after": text(Some(4))},
    });
    let either = json!({"x-kubernetes-int-or-string": true});
    for (cost, schema, rule) in [
        (4_718_591, list("number"), "self.all(x, true)"),
        (3_145_727, list("string"), "self.all(x, true)"),
        (1_887_437, list("boolean"), "self.all(x, true)"),
        (2_359_295, list_in("duration"), "self.all(x, true)"),
        (725_936, list_in("date"), "self.all(x, true)"),
        (428_963, list_in("date-time"), "self.all(x, true)"),
        (
            1_348_169,
            map(json!({"type": "number"})),
            "self.all(x, true)",
        ),
        (1_348_169, map(either), "self.all(x, true)"),
        (
            1_048_577,
            map(json!({"type": "string", "format": "duration"})),
            "self.all(x, true)",
        ),
        (32, ten.clone(), "self.all(x, true)"),
        (352, ten.clone(), "self.all(x, self.all(y, true))"),
        (3_552, ten, "self.all(x, self.all(y, self.all(z, true)))"),
        (6_291_454, list("number"), "self.all(x, x == 0.0)"),
        (
            2_752_507,
            map(text(None)),
            "self.all(x, x.contains(self[x]))",
        ),
        (
            6_291_452,
            json!({"type": "array", "items": map(json!({"type": "number"}))}),
            "self.all(x, x.y == 25.2)",
        ),
        (
            4,
            json!({"type": "array", "items": map(json!({"type": "number"}))}),
            "self[0].x > 2.0",
        ),
        (314_574, text(None), "self.contains('test')"),
        (5, text(Some(10)), "self.contains('test')"),
        (2, text(None), "self.startsWith('test')"),
        (
            314_578,
            text(None),
            "size(self + \"hello\") > size(\"hello\")",
        ),
        (314_574, text(None), "self.matches(\"x\")"),
        (1, text(None), "self.matches(\"\")"),
        (1, text(Some(0)), "self == \"x\""),
        (2, list("number"), "self[1] == 0.0"),
        (314_577, list("string"), "self[1] == self[1]"),
        (4, list_in("duration"), "self[0].getHours() == 2"),
        (
            5,
            map(json!({"type": "integer"})),
            "oldSelf.size() == self.size()",
        ),
        (
            8,
            map(json!({"type": "string", "format": "date-time"})),
            "self[\"a\"] == self[\"b\"]",
        ),
        (629_147, text(None), "self.find('[0-9]+') == ''"),
        (43, short.clone(), "self.join(' ') == 'aa bb'"),
        (52, short, "self.isSorted() == true"),
        (
            629_154,
            texts.clone(),
            "self.str.replace(self.before, self.after) == 'does not matter'",
        ),
        (629_160, texts, "self.str.split(self.str) == []"),
        (314_575, text(None), "self.lowerAscii() == 'lower!'"),
        (
            2,
            json!({"type": "string", "enum": ["A", "LongValue"]}),
            "self.contains('A')",
        ),
    ] {
        let structural = Structural::read(&schema);
        let checked = Program::read(rule)
            .unwrap()
            .check(&structural, false, false);
        assert_eq!(
            checked.map(|checked| checked.cost),
            Ok(cost),
            "{rule} of {schema}"
        );
    }
}

/// Most messages are those of upstream's `TestTypeCheck` and of its type checker.
#[test]
fn types_are_checked() {
    let schema = Schema::of_resource(&json!({
        "type": "object",
        "properties": {
            "spec": {
                "type": "object",
                "properties": {
                    "replicas": {"type": "integer"},
                    "name": {"type": "string"},
                    "when": {"type": "string", "format": "date-time"},
                    "ratio": {"type": "number"},
                    "port": {"x-kubernetes-int-or-string": true},
                    "free": {},
                    "labels": {"type": "object", "additionalProperties": {"type": "string"}},
                    "items": {
                        "type": "array",
                        "items": {
                            "type": "object",
                            "properties": {"size": {"type": "integer"}},
                        },
                    },
                },
            },
        },
    }));
    let mut declarations = Declarations::new(&[("object", Some(&schema)), ("params", None)])
        .with_authorizer()
        .with_patches();
    for (name, text) in [
        ("count", "object.spec.replicas"),
        ("sizes", "object.spec.items.map(i, i.size)"),
    ] {
        declarations
            .add_variable(&(name.to_owned(), Program::read(text)))
            .unwrap();
    }
    let check = |text: &str| declarations.check(&Program::read(text).unwrap());
    for (text, kind) in [
        (
            "object.spec.replicas > 1 && object.spec.replicas < 2.5",
            "bool",
        ),
        ("object.metadata.name + object.kind", "string"),
        (
            "object.spec.port == 80 || object.spec.port == 'http'",
            "bool",
        ),
        ("object.spec.?labels['a'].orValue('x')", "string"),
        ("object.spec.?labels.a", "optional_type(string)"),
        (
            "object.spec.labels.exists(k, k.startsWith('a')) && object.spec.labels.all(k, v, k != v)",
            "bool",
        ),
        (
            "object.spec.items.filter(i, i.size > 1).map(i, i.size).sum()",
            "int",
        ),
        (
            "object.spec.items.sortBy(i, i.size).transformList(i, item, item.size + i)",
            "list(int)",
        ),
        (
            "object.spec.labels.transformMap(k, v, k == 'a', size(v))",
            "map(string, int)",
        ),
        (
            "object.spec.when - duration('1h') < timestamp('2026-01-01T00:00:00Z')",
            "bool",
        ),
        (
            "object.spec.when == null || type(object.spec.ratio) == double",
            "bool",
        ),
        ("variables.count + variables.sizes.max()", "int"),
        ("params.a.b == 1 ? params.c : 'd'", "dyn"),
        (
            "[] == object.spec.items || {} == object.spec.labels",
            "bool",
        ),
        (
            "authorizer.group('apps').resource('deployments').name('x').check('get').allowed()",
            "bool",
        ),
        ("authorizer.requestResource.check('get').reason()", "string"),
        (
            "Object{spec: Object.spec{replicas: 3, ?name: optional.none()}}",
            "Object",
        ),
        (
            "[JSONPatch{op: 'add', path: '/a/' + jsonpatch.escapeKey('b/c'), value: 1}]",
            "list(JSONPatch)",
        ),
        ("optional.of(1).optMap(x, string(x)).orValue('a')", "string"),
        (
            "'%s has %d of %s'.format([object.spec.name, 3, ['a', 1]])",
            "string",
        ),
        (
            "object.spec.name.matches('^a+$') && duration('1h') < duration('2h')",
            "bool",
        ),
        (
            "format.named('uuid').value().validate('a').hasValue() && [[1], [2]].flatten().first().value() == 1",
            "bool",
        ),
    ] {
        assert_eq!(check(text).as_deref(), Ok(kind), "{text}");
    }
    for (text, why) in [
        (
            "object.spec.replicas > '1'",
            "found no matching overload for '_>_' applied to '(int, string)'",
        ),
        (
            "'got ' + object.spec.replicas",
            "found no matching overload for '_+_' applied to '(string, int)'",
        ),
        ("object.spec.missing == 1", "undefined field 'missing'"),
        ("object.spec.free == 1", "undefined field 'free'"),
        (
            "object.spec.items.all(i, i.name == '')",
            "undefined field 'name'",
        ),
        (
            "object.spec.ratio == 1",
            "found no matching overload for '_==_' applied to '(double, int)'",
        ),
        (
            "object.spec.name.contains(1)",
            "found no matching overload for 'contains' applied to 'string.(int)'",
        ),
        (
            "object.spec.name.other",
            "type 'string' does not support field selection",
        ),
        (
            "object.spec.replicas.all(x, true)",
            "expression of type 'int' cannot be range of a comprehension",
        ),
        (
            "object.spec.name && true",
            "expected type 'bool' but found 'string'",
        ),
        ("['a', 1] == []", "expected type 'string' but found 'int'"),
        (
            "object.spec.name.foo()",
            "undeclared reference to 'foo' (in container '')",
        ),
        ("variables.other == 1", "undefined field 'other'"),
        ("object.spec.name.matches('(')", "invalid matches argument"),
        (
            "duration('1x') < duration('1s')",
            "invalid duration argument",
        ),
        (
            "timestamp('2026') < object.spec.when",
            "invalid timestamp argument",
        ),
        (
            "JSONPatch{op: 1}",
            "expected type of field 'op' is 'string' but provided type is 'int'",
        ),
        ("Other{a: 1}", "undeclared reference to 'Other'"),
        (
            "object.spec.name == null",
            "found no matching overload for '_==_' applied to '(string, null)'",
        ),
    ] {
        let error = check(text).unwrap_err();
        assert!(
            error.starts_with("ERROR: <input>:1:") && error.contains(why),
            "{text}: {error}"
        );
    }
    assert_eq!(
        check("object.a == 1 &&\n  object.spec.replicas > '1'").unwrap_err(),
        "ERROR: <input>:1:7: undefined field 'a'\n | object.a == 1 &&\n | ......^\n\
         ERROR: <input>:2:24: found no matching overload for '_>_' applied to '(int, string)'\n \
         |   object.spec.replicas > '1'\n | .......................^"
    );
}
