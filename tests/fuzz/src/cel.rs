//! CEL: parsing, checking, estimating and evaluating, for policies and for device selectors.

use skep_cel::{Access, Authorizer, Decision, Declarations, DeviceSelector, Program, Session};

/// Less than the server allows, so that inputs stay fast.
const COST_MAX: u64 = 20_000;

struct Everybody;

impl Authorizer for Everybody {
    fn decide(&self, _: &Access, _: &str) -> Decision {
        Decision {
            allowed: true,
            reason: String::new(),
        }
    }
}

pub fn expression(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else {
        return;
    };
    let Ok(program) = Program::read(text) else {
        return;
    };
    if text.contains("device") && skep_cel::check_device_selector(text).is_ok() {
        let _ = DeviceSelector::read(text)
            .expect("a checked selector parses")
            .matches("a.io", &Default::default());
    }
    let _ = Declarations::new(&[("object", None)])
        .with_authorizer()
        .with_patches()
        .check(&program);
    // An expression is evaluated even if its check fails: a policy's type errors are warnings.
    let object = crate::object::custom_object();
    let variables = [("v".to_owned(), Ok(program))];
    let [(_, Ok(program))] = &variables else {
        return;
    };
    let session = || Session::new(&[("object", &object)], &variables, &Everybody, COST_MAX);
    session().json(program);
    if text.contains('{') {
        session().patch(program);
        session().object(program);
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    crate::seeds_of(&[
        "object.spec.a.all(x, has(x.k) && x.?n.orValue(0) < 3) ? -1 : 2 % 1",
        "[1, 2].map(x, {x: [x]}).filter(m, 1 in m).size() + int(2.5) * int('3')",
        "cel.bind(s, 'a,b'.split(','), s.join('-').replace('a', 'b').substring(1, 2).indexOf('b'))",
        "'%s %.2f %x %e'.format([[1], 1.5, b'a', 2u]).matches('^[a-z]+') || 'a1'.findAll('\\\\d', 1) == []",
        "timestamp('2026-01-01T00:00:00Z').getHours('+02:00') + (duration('1h') - duration('1s')).getSeconds()",
        "string(timestamp(0) + duration('-1.5s')) + timestamp(1).getDayOfYear('Europe/Berlin')",
        "quantity('1Gi').add(1).sub(quantity('1m')).asApproximateFloat()",
        "cidr('10.0.0.0/8').containsIP(ip('::1')) || url('https://a:1/b?c=d').getQuery().c[0] == 'd'",
        "semver('v1.2', true).compareTo(semver('1.0.0-a')) == format.named('uri').value().validate('a')",
        "lists.range(5).transformMap(i, v, [v]).transformList(k, v, v).flatten().sortBy(x, -x).distinct().sum()",
        "sets.contains([1.0], [1u]) && [?optional.of(1).optMap(x, x), 2].slice(0, 1).reverse().max() > 0",
        "device.attributes['a.io'].?b.hasValue() && device.driver.startsWith('a')",
        "[JSONPatch{op: 'add', path: '/a', value: Object.spec{a: base64.decode('YQ==')}}]",
        "authorizer.group('').resource('pods').check('get').allowed() || variables.v",
    ])
}
