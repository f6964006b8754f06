//! Static types, and the types that functions take and return.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, LazyLock};

use skep_schema::{Additional, Structural};

use crate::value::unescape;

/// The type of an expression.
#[derive(Clone, Debug)]
pub(super) enum Type<'a> {
    /// Any type. An expression with an error also has it, to prevent follow-on errors.
    Dyn,
    Null,
    /// E.g. `int` or `net.IP`.
    Plain(&'static str),
    /// A type variable.
    Param(usize),
    /// A type with parameters: `list`, `map`, `optional_type` or `type`.
    Of(&'static str, Arc<[Type<'a>]>),
    /// An object with the fields of a schema. If it is a whole resource, it also has a kind, a
    /// version and metadata.
    Object {
        schema: &'a Structural,
        whole: bool,
    },
    /// The metadata of a resource whose schema does not describe it.
    Meta,
    /// `variables`.
    Variables,
    /// E.g. `Object.spec` or `JSONPatch`.
    Struct(Arc<str>),
}

pub(super) const BOOL: Type<'_> = Type::Plain("bool");
pub(super) const INT: Type<'_> = Type::Plain("int");
pub(super) const STRING: Type<'_> = Type::Plain("string");

impl<'a> Type<'a> {
    pub(super) fn list(item: Self) -> Self {
        Self::Of("list", [item].into())
    }

    pub(super) fn map(key: Self, value: Self) -> Self {
        Self::Of("map", [key, value].into())
    }

    pub(super) fn optional(value: Self) -> Self {
        Self::Of("optional_type", [value].into())
    }

    /// The type of the values of a schema. `None` if expressions cannot use them, because the
    /// schema says nothing about their type.
    pub(super) fn of(schema: &'a Structural, whole: bool) -> Option<Self> {
        if schema.int_or_string {
            return Some(Self::Dyn);
        }
        let inner = |schema: &'a Structural| Self::of(schema, schema.embedded);
        Some(match (schema.kind.as_str(), &schema.additional) {
            ("array", _) => Self::list(inner(schema.items.as_deref()?)?),
            ("object", Some(Additional::Fit(values))) => Self::map(STRING, inner(values)?),
            ("object", _) => Self::Object { schema, whole },
            ("string", _) => Self::Plain(match schema.checks.format.as_str() {
                "byte" => "bytes",
                "duration" => "duration",
                "date" | "date-time" => "timestamp",
                _ => "string",
            }),
            ("boolean", _) => BOOL,
            ("number", _) => Self::Plain("double"),
            ("integer", _) => INT,
            _ => return None,
        })
    }

    /// The type of a field of an object. `None` if there is no such field.
    pub(super) fn field(&self, name: &str) -> Option<Self> {
        let (schema, whole) = match self {
            Self::Meta => return matches!(name, "name" | "generateName").then_some(STRING),
            Self::Object { schema, whole } => (*schema, *whole),
            _ => return Some(Self::Dyn),
        };
        let child = schema.properties.get(&*unescape(name));
        let has = |key: &str| child.is_some_and(|child| child.properties.contains_key(key));
        match name {
            "apiVersion" | "kind" if whole => Some(STRING),
            "metadata" if whole && !(has("name") && has("generateName")) => Some(Self::Meta),
            _ => child.and_then(|child| Self::of(child, child.embedded)),
        }
    }

    /// Whether null is one of the type's values.
    pub(super) fn is_nullable(&self) -> bool {
        match self {
            Self::Plain(name) => !matches!(
                *name,
                "bool" | "int" | "uint" | "double" | "string" | "bytes"
            ),
            Self::Of(name, _) => *name == "optional_type",
            _ => true,
        }
    }

    /// Whether two types are equal. Object types are equal if they come from the same schema node.
    pub(super) fn is(&self, other: &Type<'_>) -> bool {
        match (self, other) {
            (Self::Dyn, Type::Dyn)
            | (Self::Null, Type::Null)
            | (Self::Meta, Type::Meta)
            | (Self::Variables, Type::Variables) => true,
            (Self::Plain(a), Type::Plain(b)) => a == b,
            (Self::Param(a), Type::Param(b)) => a == b,
            (Self::Of(a, of_a), Type::Of(b, of_b)) => {
                a == b
                    && of_a.len() == of_b.len()
                    && of_a.iter().zip(of_b.iter()).all(|(a, b)| a.is(b))
            }
            (Self::Object { schema: a, .. }, Type::Object { schema: b, .. }) => {
                std::ptr::eq(*a, *b)
            }
            (Self::Struct(a), Type::Struct(b)) => a == b,
            _ => false,
        }
    }
}

/// Upstream's form, except for the names of objects, which are random there.
impl fmt::Display for Type<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dyn | Self::Param(_) => f.write_str("dyn"),
            Self::Null => f.write_str("null"),
            Self::Plain(name) => f.write_str(name),
            Self::Object { .. } | Self::Meta => f.write_str("object"),
            Self::Variables => f.write_str("kubernetes.variables"),
            Self::Struct(name) => f.write_str(name),
            Self::Of(name, parameters) => {
                f.write_str(name)?;
                for (i, parameter) in parameters.iter().enumerate() {
                    write!(f, "{}{parameter}", if i == 0 { "(" } else { ", " })?;
                }
                f.write_str(if parameters.is_empty() { "" } else { ")" })
            }
        }
    }
}

/// One overload of a function.
pub(super) struct Signature {
    /// Whether the first argument is the receiver.
    pub method: bool,
    pub args: Vec<Type<'static>>,
    pub result: Type<'static>,
}

/// Functions with the types that they take, and the type that they return. Methods begin with a
/// dot, and take their receiver first. Single capital letters stand for any type.
const SIGNATURES: &str = "
_?_:_ (bool, A, A) A
!_ @not_strictly_false (bool) bool
_==_ _!=_ (A, A) bool
_<_ _<=_ _>_ _>=_ (bool, bool) (string, string) (bytes, bytes) (timestamp, timestamp) (duration, duration) bool
_<_ _<=_ _>_ _>=_ (int, int) (int, uint) (int, double) (uint, int) (uint, uint) (uint, double) bool
_<_ _<=_ _>_ _>=_ (double, int) (double, uint) (double, double) bool
_+_ _-_ _*_ _/_ (double, double) double
_+_ _-_ _*_ _/_ _%_ (int, int) int
_+_ _-_ _*_ _/_ _%_ (uint, uint) uint
_+_ (string, string) string
_+_ (bytes, bytes) bytes
_+_ (list(A), list(A)) list(A)
_+_ (duration, timestamp) (timestamp, duration) timestamp
_-_ (timestamp, duration) timestamp
_-_ (timestamp, timestamp) duration
_+_ _-_ (duration, duration) duration
-_ (int) int
-_ (double) double
@in (A, list(A)) (A, map(A, B)) bool
_[_] (list(A), int) A
_[_] (map(A, B), A) B
_[_] _[?_] (optional(list(A)), int) optional(A)
_[_] _[?_] (optional(map(A, B)), A) optional(B)
_[?_] (list(A), int) optional(A)
_[?_] (map(A, B), A) optional(B)
size .size (string) (bytes) (list(A)) (map(A, B)) int
type (A) type
dyn (A) dyn
bool (bool) (string) bool
bytes (bytes) (string) bytes
double (double) (int) (string) (uint) double
duration (duration) (int) (string) duration
int (int) (double) (duration) (string) (timestamp) (uint) int
string (string) (bool) (bytes) (double) (duration) (int) (timestamp) (uint) (net.IP) (net.CIDR) string
timestamp (timestamp) (int) (string) timestamp
uint (uint) (double) (int) (string) uint
.contains .startsWith .endsWith (string, string) bool
matches .matches (string, string) bool
.getFullYear .getMonth .getDayOfYear .getDayOfMonth .getDate .getDayOfWeek (timestamp) (timestamp, string) int
.getHours .getMinutes .getSeconds .getMilliseconds (timestamp) (timestamp, string) (duration) int
.charAt (string, int) string
.indexOf .lastIndexOf (string, string) (string, string, int) (list(A), A) int
.lowerAscii .upperAscii .trim .reverse (string) string
.replace (string, string, string) (string, string, string, int) string
.split (string, string) (string, string, int) list(string)
.substring (string, int) (string, int, int) string
.format (string, list(dyn)) string
.join (list(string)) (list(string), string) string
.find (string, string) string
.findAll (string, string) (string, string, int) list(string)
strings.quote (string) string
.isSorted (list(int)) (list(uint)) (list(double)) (list(bool)) bool
.isSorted (list(string)) (list(bytes)) (list(timestamp)) (list(duration)) bool
.sum .min .max (list(int)) int
.sum .min .max (list(uint)) uint
.sum .min .max (list(double)) double
.sum .min .max (list(duration)) duration
.min .max (list(bool)) bool
.min .max (list(string)) string
.min .max (list(bytes)) bytes
.min .max (list(timestamp)) timestamp
.slice (list(A), int, int) list(A)
.distinct .reverse .sort (list(A)) list(A)
.flatten (list(list(A))) list(A)
.flatten (list(dyn), int) list(dyn)
.first .last (list(A)) optional(A)
lists.range (int) list(int)
sets.contains sets.equivalent sets.intersects (list(A), list(A)) bool
optional.of optional.ofNonZeroValue (A) optional(A)
optional.none () optional(A)
optional.unwrap .unwrapOpt (list(optional(A))) list(A)
.value (optional(A)) A
.hasValue (optional(A)) bool
.or (optional(A), optional(A)) optional(A)
.orValue (optional(A), A) A
base64.encode (bytes) string
base64.decode (string) bytes
math.greatest math.least (list(A)) (A) (A, B) (A, B, C) (A, B, C, D) dyn
quantity (string) kubernetes.Quantity
isQuantity isURL isIP isCIDR ip.isCanonical (string) bool
sign .sign (kubernetes.Quantity) int
.isInteger (kubernetes.Quantity) bool
.asInteger (kubernetes.Quantity) int
.asApproximateFloat (kubernetes.Quantity) double
.add .sub (kubernetes.Quantity, kubernetes.Quantity) (kubernetes.Quantity, int) kubernetes.Quantity
.isGreaterThan .isLessThan (kubernetes.Quantity, kubernetes.Quantity) (kubernetes.Semver, kubernetes.Semver) bool
.compareTo (kubernetes.Quantity, kubernetes.Quantity) (kubernetes.Semver, kubernetes.Semver) int
semver (string) (string, bool) kubernetes.Semver
isSemver (string) (string, bool) bool
.major .minor .patch (kubernetes.Semver) int
ip (string) net.IP
.family (net.IP) int
.isUnspecified .isLoopback .isLinkLocalMulticast .isLinkLocalUnicast .isGlobalUnicast (net.IP) bool
cidr (string) net.CIDR
.containsIP (net.CIDR, string) (net.CIDR, net.IP) bool
.containsCIDR (net.CIDR, string) (net.CIDR, net.CIDR) bool
.ip (net.CIDR) net.IP
.prefixLength (net.CIDR) int
.masked (net.CIDR) net.CIDR
url (string) kubernetes.URL
.getScheme .getHost .getHostname .getPort .getEscapedPath (kubernetes.URL) string
.getQuery (kubernetes.URL) map(string, list(string))
format.named (string) optional(kubernetes.NamedFormat)
format.dns1123Label format.dns1123Subdomain format.dns1035Label format.qualifiedName () kubernetes.NamedFormat
format.dns1123LabelPrefix format.dns1123SubdomainPrefix format.dns1035LabelPrefix () kubernetes.NamedFormat
format.labelValue format.uri format.uuid format.byte format.date format.datetime () kubernetes.NamedFormat
format.duration () kubernetes.NamedFormat
.validate (kubernetes.NamedFormat, string) optional(list(string))
.path (kubernetes.authorization.Authorizer, string) kubernetes.authorization.PathCheck
.group (kubernetes.authorization.Authorizer, string) kubernetes.authorization.GroupCheck
.serviceAccount (kubernetes.authorization.Authorizer, string, string) kubernetes.authorization.Authorizer
.resource (kubernetes.authorization.GroupCheck, string) kubernetes.authorization.ResourceCheck
.subresource .namespace .name (kubernetes.authorization.ResourceCheck, string) kubernetes.authorization.ResourceCheck
.fieldSelector .labelSelector (kubernetes.authorization.ResourceCheck, string) kubernetes.authorization.ResourceCheck
.check (kubernetes.authorization.PathCheck, string) kubernetes.authorization.Decision
.check (kubernetes.authorization.ResourceCheck, string) kubernetes.authorization.Decision
.allowed .errored (kubernetes.authorization.Decision) bool
.reason .error (kubernetes.authorization.Decision) string
jsonpatch.escapeKey (string) string
";

/// The signatures of each function.
pub(super) static FUNCTIONS: LazyLock<HashMap<&'static str, Vec<Signature>>> =
    LazyLock::new(|| {
        let mut functions: HashMap<&str, Vec<Signature>> = HashMap::new();
        for line in SIGNATURES.lines().filter(|line| !line.is_empty()) {
            let (names, mut rest) = line.split_once(" (").unwrap_or((line, ""));
            let mut lists = Vec::new();
            while let Some((list, after)) =
                end_of_list(rest).and_then(|end| rest.get(..end).zip(rest.get(end + 1..)))
            {
                lists.push(split(list));
                rest = after.trim_start();
                let Some(next) = rest.strip_prefix('(') else {
                    break;
                };
                rest = next;
            }
            for (name, list) in names
                .split(' ')
                .flat_map(|name| lists.iter().map(move |list| (name, list)))
            {
                let plain = name.strip_prefix('.');
                let args = list.iter().map(|text| parse(text)).collect();
                let signature = Signature {
                    method: plain.is_some(),
                    args,
                    result: parse(rest),
                };
                functions
                    .entry(plain.unwrap_or(name))
                    .or_default()
                    .push(signature);
            }
        }
        functions
    });

/// The index of the bracket that closes a list.
fn end_of_list(text: &str) -> Option<usize> {
    let mut depth = 1;
    text.char_indices().find_map(|(at, c)| {
        match c {
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
        (depth == 0).then_some(at)
    })
}

/// Splits a list at the commas outside brackets.
fn split(list: &'static str) -> Vec<&'static str> {
    let mut parts = Vec::new();
    let mut depth = 0;
    let mut start = 0;
    for (at, c) in list.char_indices() {
        match c {
            '(' => depth += 1,
            ')' => depth -= 1,
            ',' if depth == 0 => {
                parts.extend(list.get(start..at).map(str::trim));
                start = at + 1;
            }
            _ => {}
        }
    }
    parts.extend(
        list.get(start..)
            .map(str::trim)
            .filter(|last| !last.is_empty()),
    );
    parts
}

fn parse(text: &'static str) -> Type<'static> {
    if let Some((name, list)) = text.split_once('(') {
        let name = if name == "optional" {
            "optional_type"
        } else {
            name
        };
        let parameters = split(list.strip_suffix(')').unwrap_or(list));
        return Type::Of(name, parameters.into_iter().map(parse).collect());
    }
    match text.as_bytes() {
        b"dyn" => Type::Dyn,
        b"type" => Type::Of("type", [].into()),
        [letter @ b'A'..=b'D'] => Type::Param(usize::from(letter - b'A')),
        _ => Type::Plain(text),
    }
}

/// The number of type parameters that signatures use.
pub(super) const PARAMS: usize = 4;
