//! Compiles a pattern in three stages: parsing, translation, and building the automaton.

use regex_automata::nfa::thompson::{Compiler, Config, NFA};
use regex_syntax::ast::{self, Ast};
use regex_syntax::hir::translate::TranslatorBuilder;
use regex_syntax::hir::{Hir, Look};

use crate::budget::{Budget, Exhausted};
use crate::cost;

/// A compiled regular expression.
#[derive(Clone, Debug)]
pub struct Regex(pub(crate) NFA);

/// How a pattern is compiled.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The part of a text that must match.
    pub anchor: Anchor,
    /// The initial value of the flag `i`.
    pub ignores_case: bool,
    /// Whether all texts are ASCII. Classes such as `\w` are then much cheaper.
    pub is_for_ascii: bool,
    /// The size of the automaton while it is built.
    pub bytes_max: usize,
}

/// The part of a text that must match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Anchor {
    /// Any part.
    None,
    /// A prefix.
    Start,
    /// The whole text.
    Both,
}

/// Why a pattern was not compiled. The message has one line, and does not quote the pattern.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The pattern is malformed.
    #[error("{0}")]
    Syntax(String),
    /// The pattern exceeds the budget or [`Options::bytes_max`]. The budget is now exhausted.
    #[error("too expensive to compile; use fewer repetitions and Unicode classes")]
    TooExpensive(#[from] Exhausted),
}

impl Options {
    /// For a search anywhere in a Unicode text.
    #[must_use]
    pub const fn new(bytes_max: usize) -> Self {
        Self {
            anchor: Anchor::None,
            ignores_case: false,
            is_for_ascii: false,
            bytes_max,
        }
    }
}

impl Regex {
    /// Compiles a pattern. Each stage is paid for before it runs, or stops at the budget.
    ///
    /// # Errors
    /// The pattern is malformed or too expensive.
    pub fn new(pattern: &str, options: Options, budget: &mut Budget) -> Result<Self, Error> {
        budget.spend(cost::of_parsing(pattern))?;
        let ast = parse(pattern)?;
        let names_unicode = !pattern.is_ascii()
            || [r"\p", r"\P", r"\u", r"\U", r"\x{"]
                .iter()
                .any(|it| pattern.contains(it));
        let is_unicode = !options.is_for_ascii || names_unicode;
        ast::visit(
            &ast,
            cost::Translation::new(budget, is_unicode, options.ignores_case),
        )?;
        let mut translator = TranslatorBuilder::new();
        translator
            .unicode(is_unicode)
            .utf8(is_unicode)
            .case_insensitive(options.ignores_case);
        let hir = translator
            .build()
            .translate(pattern, &ast)
            .map_err(|it| Error::Syntax(it.kind().to_string()))?;
        let hir = match options.anchor {
            Anchor::None => hir,
            Anchor::Start => Hir::concat(vec![Hir::look(Look::Start), hir]),
            Anchor::Both => Hir::concat(vec![Hir::look(Look::Start), hir, Hir::look(Look::End)]),
        };
        budget.spend(cost::of_building(&hir))?;
        let config = Config::new()
            .utf8(is_unicode)
            .nfa_size_limit(Some(options.bytes_max.min(budget.left())));
        #[expect(clippy::disallowed_methods, reason = "this is the one constructor")]
        let nfa = Compiler::new()
            .configure(config)
            .build_from_hir(&hir)
            .map_err(|_| budget.exhaust())?;
        budget.spend(nfa.memory_usage())?;
        Ok(Self(nfa))
    }

    /// The size of the automaton.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.0.memory_usage()
    }
}

/// Checks the syntax of a pattern, without the stages that can be expensive. The caller limits the
/// pattern's length.
///
/// # Errors
/// The pattern is malformed, or names an unknown Unicode class.
pub fn check(pattern: &str) -> Result<(), Error> {
    ast::visit(
        &parse(pattern)?,
        cost::Translation::new(&mut Budget::new(usize::MAX), false, false),
    )
}

fn parse(pattern: &str) -> Result<Ast, Error> {
    ast::parse::Parser::new()
        .parse(pattern)
        .map_err(|error| Error::Syntax(error.kind().to_string()))
}
