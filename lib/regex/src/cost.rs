//! Estimates the steps of each stage of compiling from the result of the previous one.

use regex_syntax::ast::{self, Ast, ClassSetItem, ClassUnicodeKind, Flag};
use regex_syntax::hir::translate::Translator;
use regex_syntax::hir::{Class, Hir, HirKind};

use crate::budget::Budget;
use crate::compile::Error;

const CODE_POINTS: usize = 0x11_0000;
/// An upper bound for the ranges of a Unicode table.
const TABLE_RANGES: usize = 1_024;
/// An upper bound for the code points that have another case.
const CASED: usize = 3_072;

const PATTERN_STEPS: usize = 4_096;
const BYTE_STEPS: usize = 64;
const NODE_STEPS: usize = 16;
const RANGE_STEPS: usize = 4;
const FOLD_STEPS: usize = 4;
/// A class of the form `\p{name=value}` can be a union of many tables.
const PROPERTY_STEPS: usize = 1 << 17;

/// Group names and the members of a class are inserted into sorted lists, hence the square.
pub(crate) fn of_parsing(pattern: &str) -> usize {
    pattern
        .len()
        .saturating_mul(BYTE_STEPS + pattern.len() / 128)
        .saturating_add(PATTERN_STEPS)
}

/// The size of the expression with all repetitions written out. The parser limits the depth.
pub(crate) fn of_building(hir: &Hir) -> usize {
    let (members, copies) = match hir.kind() {
        HirKind::Literal(literal) => (literal.0.len(), 1),
        HirKind::Class(Class::Unicode(class)) => (class.ranges().len(), 1),
        HirKind::Class(Class::Bytes(class)) => (class.ranges().len(), 1),
        HirKind::Repetition(repetition) => {
            (0, repetition.max.unwrap_or(repetition.min).max(1) as usize)
        }
        _ => (0, 1),
    };
    let own = (members + 1) * NODE_STEPS;
    hir.kind()
        .subs()
        .iter()
        .map(of_building)
        .fold(own, usize::saturating_add)
        .saturating_mul(copies)
}

/// Pays for translating a syntax tree, which is mostly merging classes and folding their case. A
/// flag counts as set from its first use on.
pub(crate) struct Translation<'a> {
    budget: &'a mut Budget,
    is_unicode: bool,
    ignores_case: bool,
    depth: usize,
    /// The ranges of all classes so far. An alternation may merge them all.
    ranges: usize,
    /// The code points of the current outermost class.
    width: usize,
}

impl<'a> Translation<'a> {
    pub(crate) fn new(budget: &'a mut Budget, is_unicode: bool, ignores_case: bool) -> Self {
        Self {
            budget,
            is_unicode,
            ignores_case,
            depth: 0,
            ranges: 0,
            width: 0,
        }
    }

    fn add(&mut self, ranges: usize, width: usize) {
        self.ranges += ranges;
        self.width = (self.width + width).min(CODE_POINTS);
    }

    fn merge(&mut self) -> Result<(), Error> {
        Ok(self.budget.spend(self.ranges * RANGE_STEPS)?)
    }

    /// Folding visits each code point, and sorts those that it adds.
    fn fold(&mut self, is_negated: bool) -> Result<(), Error> {
        if self.ignores_case && self.is_unicode {
            self.budget
                .spend(self.width * FOLD_STEPS + self.width.min(CASED) * NODE_STEPS)?;
        }
        self.add(1, if is_negated { CODE_POINTS } else { 0 });
        self.merge()
    }

    /// Looks up a class by itself, without folding.
    fn table(&mut self, class: &Ast) -> Result<(), Error> {
        self.budget.spend(TABLE_RANGES * RANGE_STEPS)?;
        let hir = Translator::new()
            .translate("", class)
            .map_err(|error| Error::Syntax(error.kind().to_string()))?;
        if let HirKind::Class(Class::Unicode(class)) = hir.kind() {
            self.add(
                class.ranges().len(),
                class.iter().map(|range| range.len()).sum(),
            );
        }
        Ok(())
    }

    fn unicode(&mut self, class: &ast::ClassUnicode) -> Result<(), Error> {
        if matches!(class.kind, ClassUnicodeKind::NamedValue { .. }) {
            self.budget.spend(PROPERTY_STEPS)?;
            self.add(TABLE_RANGES, CODE_POINTS);
        } else {
            self.table(&Ast::class_unicode(ast::ClassUnicode {
                negated: false,
                ..class.clone()
            }))?;
        }
        self.fold(class.negated)
    }

    fn perl(&mut self, class: &ast::ClassPerl) -> Result<(), Error> {
        if self.is_unicode {
            self.table(&Ast::class_perl(class.clone()))?;
        }
        self.merge()
    }
}

impl ast::Visitor for Translation<'_> {
    type Output = ();
    type Err = Error;

    fn finish(self) -> Result<(), Error> {
        Ok(())
    }

    fn visit_pre(&mut self, ast: &Ast) -> Result<(), Error> {
        let flags = match ast {
            Ast::Flags(set) => Some(&set.flags),
            Ast::Group(group) => group.flags(),
            _ => None,
        };
        let sets = |flag| flags.is_some_and(|flags| flags.flag_state(flag) == Some(true));
        self.ignores_case |= sets(Flag::CaseInsensitive);
        self.is_unicode |= sets(Flag::Unicode);
        (self.depth, self.width) = (self.depth + 1, 0);
        // Each enclosing node may copy this one.
        Ok(self.budget.spend(self.depth * NODE_STEPS)?)
    }

    fn visit_post(&mut self, ast: &Ast) -> Result<(), Error> {
        self.depth -= 1;
        match ast {
            Ast::ClassUnicode(class) => self.unicode(class),
            Ast::ClassPerl(class) => self.perl(class),
            Ast::ClassBracketed(class) => self.fold(class.negated),
            _ => Ok(()),
        }
    }

    fn visit_alternation_in(&mut self) -> Result<(), Error> {
        // A letter in any case is a class.
        self.ranges += usize::from(self.ignores_case);
        self.merge()
    }

    fn visit_class_set_item_post(&mut self, item: &ClassSetItem) -> Result<(), Error> {
        match item {
            ClassSetItem::Empty(_) | ClassSetItem::Union(_) => {}
            ClassSetItem::Literal(_) => self.add(1, 1),
            ClassSetItem::Range(range) => {
                self.add(1, range.end.c as usize - range.start.c as usize + 1);
            }
            ClassSetItem::Ascii(class) => {
                self.add(4, 128);
                self.fold(class.negated)?;
            }
            ClassSetItem::Unicode(class) => self.unicode(class)?,
            ClassSetItem::Perl(class) => self.perl(class)?,
            ClassSetItem::Bracketed(class) => self.fold(class.negated)?,
        }
        Ok(())
    }

    fn visit_class_set_binary_op_post(&mut self, _: &ast::ClassSetBinaryOp) -> Result<(), Error> {
        // Once for each operand.
        self.fold(false).and_then(|()| self.fold(false))
    }
}
