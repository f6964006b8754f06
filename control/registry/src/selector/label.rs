//! Label selectors such as `a=b,c!=d,e in (f,g),!h,i>3`, and those of the API type `LabelSelector`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use skep_kubernetes::selector::Operator;

use super::SelectorError;
use super::lexer::{Token, tokens};
use crate::names;

/// One requirement on a label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    key: String,
    operator: Operator,
    values: BTreeSet<String>,
}

impl Requirement {
    /// Validates and builds a requirement.
    ///
    /// # Errors
    /// [`SelectorError`] for a malformed key or value, or the wrong number of values.
    pub fn new(
        key: &str,
        operator: Operator,
        values: BTreeSet<String>,
    ) -> Result<Self, SelectorError> {
        let invalid = |field: &str, value: &str, detail: &str| {
            Err(SelectorError(format!(
                "{field}: Invalid value: {value}: {detail}"
            )))
        };
        let errors = names::qualified_name(key);
        if !errors.is_empty() {
            return invalid("key", &format!("{key:?}"), &errors.join("; "));
        }
        let listed = || format!("{:?}", values.iter().collect::<Vec<_>>());
        match operator {
            Operator::In | Operator::NotIn if values.is_empty() => {
                return invalid(
                    "values",
                    "[]",
                    "for 'in', 'notin' operators, values set can't be empty",
                );
            }
            Operator::Equals | Operator::DoubleEquals | Operator::NotEquals
                if values.len() != 1 =>
            {
                return invalid(
                    "values",
                    &listed(),
                    "exact-match compatibility requires one single value",
                );
            }
            Operator::Exists | Operator::DoesNotExist if !values.is_empty() => {
                return invalid(
                    "values",
                    &listed(),
                    "values set must be empty for exists and does not exist",
                );
            }
            Operator::GreaterThan | Operator::LessThan if values.len() != 1 => {
                return invalid(
                    "values",
                    &listed(),
                    "for 'Gt', 'Lt' operators, exactly one value is required",
                );
            }
            _ => {}
        }
        for (i, value) in values.iter().enumerate() {
            let field = format!("values[{i}]");
            if matches!(operator, Operator::GreaterThan | Operator::LessThan)
                && value.parse::<i64>().is_err()
            {
                return invalid(
                    &field,
                    &format!("{value:?}"),
                    "for 'Gt', 'Lt' operators, the value must be an integer",
                );
            }
            let errors = names::label_value(value);
            if !errors.is_empty() {
                return invalid(
                    &format!("values[{i}][{key}]"),
                    &format!("{value:?}"),
                    &errors.join("; "),
                );
            }
        }
        Ok(Self {
            key: key.to_owned(),
            operator,
            values,
        })
    }

    /// Whether a set of labels satisfies the requirement.
    #[must_use]
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.holds(labels.get(&self.key).map(String::as_str))
    }

    fn holds(&self, value: Option<&str>) -> bool {
        self.operator.holds_in_set(value, &self.values)
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operator = match self.operator {
            Operator::DoesNotExist => return write!(f, "!{}", self.key),
            Operator::Exists => return f.write_str(&self.key),
            Operator::Equals => "=",
            Operator::DoubleEquals => "==",
            Operator::NotEquals => "!=",
            Operator::GreaterThan => ">",
            Operator::LessThan => "<",
            Operator::In => " in ",
            Operator::NotIn => " notin ",
        };
        let values = self
            .values
            .iter()
            .map(String::as_str)
            .collect::<Vec<_>>()
            .join(",");
        match self.operator {
            Operator::In | Operator::NotIn => write!(f, "{}{operator}({values})", self.key),
            _ => write!(f, "{}{operator}{values}", self.key),
        }
    }
}

/// A label selector: requirements that must all match, in the order of their keys. Without
/// requirements it matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector {
    requirements: Vec<Requirement>,
}

impl LabelSelector {
    /// Parses the string form.
    ///
    /// # Errors
    /// [`SelectorError`] with upstream's message: the token found, and those expected.
    pub fn parse(text: &str) -> Result<Self, SelectorError> {
        Parser {
            tokens: tokens(text),
            at: 0,
        }
        .selector()
    }

    /// Converts the API type. An empty selector matches everything.
    ///
    /// # Errors
    /// [`SelectorError`] if an operator is unknown, or a requirement is malformed.
    pub fn from_api(selector: &meta::LabelSelector) -> Result<Self, SelectorError> {
        let mut requirements = Vec::new();
        for (key, value) in selector.match_labels.iter().flatten() {
            requirements.push(Requirement::new(
                key,
                Operator::Equals,
                BTreeSet::from([value.clone()]),
            )?);
        }
        for expression in selector.match_expressions.iter().flatten() {
            let name = &expression.operator;
            let operator = Operator::from_api(name).ok_or_else(|| {
                SelectorError(format!("{name:?} is not a valid label selector operator"))
            })?;
            let values = expression.values.iter().flatten().cloned().collect();
            requirements.push(Requirement::new(&expression.key, operator, values)?);
        }
        Ok(Self::from_requirements(requirements))
    }

    /// The API type.
    ///
    /// # Errors
    /// [`SelectorError`] for `<` and `>`, which the API type cannot express.
    pub fn to_api(&self) -> Result<meta::LabelSelector, SelectorError> {
        let expression = |requirement: &Requirement| {
            let operator = match requirement.operator {
                Operator::Equals | Operator::DoubleEquals | Operator::In => "In",
                Operator::NotEquals | Operator::NotIn => "NotIn",
                Operator::Exists => "Exists",
                Operator::DoesNotExist => "DoesNotExist",
                Operator::GreaterThan | Operator::LessThan => {
                    return Err(SelectorError(format!(
                        "{requirement}: numeric comparisons are not supported here"
                    )));
                }
            };
            let values = Some(requirement.values.iter().cloned().collect())
                .filter(|values: &Vec<_>| !values.is_empty());
            Ok(meta::LabelSelectorRequirement {
                key: requirement.key.clone(),
                operator: operator.to_owned(),
                values,
            })
        };
        let all = self
            .requirements
            .iter()
            .map(expression)
            .collect::<Result<Vec<_>, _>>()?;
        Ok(meta::LabelSelector {
            match_expressions: Some(all).filter(|all| !all.is_empty()),
            match_labels: None,
        })
    }

    /// Requires each label of a map.
    #[must_use]
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Self {
        let requirement = |(key, value): (&String, &String)| Requirement {
            key: key.clone(),
            operator: Operator::Equals,
            values: BTreeSet::from([value.clone()]),
        };
        Self {
            requirements: labels.iter().map(requirement).collect(),
        }
    }

    fn from_requirements(mut requirements: Vec<Requirement>) -> Self {
        requirements.sort_by(|a, b| a.key.cmp(&b.key));
        Self { requirements }
    }

    /// Whether everything matches.
    #[must_use]
    pub fn is_everything(&self) -> bool {
        self.requirements.is_empty()
    }

    /// Whether a set of labels matches.
    #[must_use]
    pub fn matches(&self, labels: Option<&BTreeMap<String, String>>) -> bool {
        self.matches_by(|key| labels?.get(key).map(String::as_str))
    }

    /// Like [`LabelSelector::matches`], with a function that looks up labels by key.
    pub fn matches_by<'a>(&self, value_of: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.requirements
            .iter()
            .all(|requirement| requirement.holds(value_of(&requirement.key)))
    }
}

impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, requirement) in self.requirements.iter().enumerate() {
            if i > 0 {
                f.write_str(",")?;
            }
            requirement.fmt(f)?;
        }
        Ok(())
    }
}

struct Parser<'a> {
    tokens: Vec<(Token, &'a str)>,
    at: usize,
}

impl<'a> Parser<'a> {
    fn peek(&self) -> (Token, &'a str) {
        self.tokens
            .get(self.at)
            .copied()
            .unwrap_or((Token::End, ""))
    }

    fn next(&mut self) -> (Token, &'a str) {
        let token = self.peek();
        self.at += 1;
        token
    }

    fn selector(mut self) -> Result<LabelSelector, SelectorError> {
        let mut requirements = Vec::new();
        loop {
            match self.peek() {
                (Token::End, _) => break,
                (Token::Identifier | Token::Not, _) => {}
                (_, found) => return expected(found, "!, identifier, or 'end of string'"),
            }
            let requirement = self
                .requirement()
                .map_err(|e| SelectorError(format!("unable to parse requirement: {e}")))?;
            requirements.push(requirement);
            match self.next() {
                (Token::End, _) => break,
                (Token::Comma, _) => match self.peek() {
                    (Token::Identifier | Token::Not, _) => {}
                    (_, found) => return expected(found, "identifier after ','"),
                },
                (_, found) => return expected(found, "',' or 'end of string'"),
            }
        }
        Ok(LabelSelector::from_requirements(requirements))
    }

    fn requirement(&mut self) -> Result<Requirement, SelectorError> {
        let negated = self.peek().0 == Token::Not;
        if negated {
            self.next();
        }
        let key = match self.next() {
            (Token::Identifier, key) => key,
            (_, found) => return expected(found, "identifier"),
        };
        if negated {
            return Requirement::new(key, Operator::DoesNotExist, BTreeSet::new());
        }
        if matches!(self.peek().0, Token::End | Token::Comma) {
            return Requirement::new(key, Operator::Exists, BTreeSet::new());
        }
        let operator = match self.next() {
            (Token::Equals, _) => Operator::Equals,
            (Token::DoubleEquals, _) => Operator::DoubleEquals,
            (Token::NotEquals, _) => Operator::NotEquals,
            (Token::Greater, _) => Operator::GreaterThan,
            (Token::Less, _) => Operator::LessThan,
            (Token::Identifier, "in") => Operator::In,
            (Token::Identifier, "notin") => Operator::NotIn,
            (_, found) => return expected(found, "in, notin, =, ==, !=, gt, lt"),
        };
        let values = match operator {
            Operator::In | Operator::NotIn => self.values()?,
            _ => BTreeSet::from([self.exact_value()?]),
        };
        Requirement::new(key, operator, values)
    }

    fn exact_value(&mut self) -> Result<String, SelectorError> {
        if matches!(self.peek().0, Token::End | Token::Comma) {
            return Ok(String::new());
        }
        match self.next() {
            (Token::Identifier, value) => Ok(value.to_owned()),
            (_, found) => expected(found, "identifier"),
        }
    }

    fn values(&mut self) -> Result<BTreeSet<String>, SelectorError> {
        match self.next() {
            (Token::Open, _) => {}
            (_, found) => return Err(SelectorError(format!("found '{found}' expected: '('"))),
        }
        let mut values = BTreeSet::new();
        // Nothing between commas or parentheses is the empty value.
        loop {
            match self.peek() {
                (Token::Identifier, value) => {
                    self.next();
                    values.insert(value.to_owned());
                }
                (Token::Comma | Token::Close, _) => {
                    values.insert(String::new());
                }
                (_, found) => return expected(found, "',', ')' or identifier"),
            }
            match self.next() {
                (Token::Comma, _) => {}
                (Token::Close, _) => return Ok(values),
                (_, found) => return expected(found, "',' or ')'"),
            }
        }
    }
}

fn expected<T>(found: &str, expected: &str) -> Result<T, SelectorError> {
    Err(SelectorError(format!(
        "found '{found}', expected: {expected}"
    )))
}

#[cfg(test)]
mod tests;
