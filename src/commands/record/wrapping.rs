//! Breaks the lines of a dependency file as gcc and clang do, so that a file whose paths were
//! rewritten has the bytes that the compiler would have written.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::commands::config::signatures;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Wrapping {
    Gcc,
    Clang,
}

const GCC_COLUMNS: usize = 72;
/// 75, without the room for ` \`.
const CLANG_COLUMNS: usize = 73;

impl Wrapping {
    /// The wrapping of this compiler.
    pub(crate) fn of(compiler: &Path) -> Option<Self> {
        let known = [(Self::Clang, "CCC_OVERRIDE_OPTIONS"), (Self::Gcc, "COLLECT_GCC_OPTIONS")];
        let (wrapping, _) = known
            .into_iter()
            .find(|(_, text)| signatures::has_any(compiler, &[(*text).to_owned()]))?;
        Some(wrapping)
    }

    /// Wraps the first rule of a file anew. `None` if that has no colon, or a name with an escape.
    pub(crate) fn apply(self, file: &[u8]) -> Option<Vec<u8>> {
        let text = str::from_utf8(file).ok()?;
        let (end, _) = text.match_indices('\n').find(|(at, _)| !text[..*at].ends_with('\\'))?;
        let rule = text[..end].replace(" \\\n", "");
        let (targets, sources) = rule.split_once(':').filter(|_| !rule.contains(['\\', '$']))?;

        let mut wrapped = String::new();
        for name in targets.split_whitespace() {
            self.append(&mut wrapped, name, false);
        }
        wrapped.push(':');
        for name in sources.split_whitespace() {
            self.append(&mut wrapped, name, true);
        }
        Some((wrapped + &text[end..]).into_bytes())
    }

    fn append(self, rule: &mut String, name: &str, is_source: bool) {
        let column = rule.len() - rule.rfind('\n').map_or(0, |at| at + 1);
        let separator = match self {
            _ if rule.is_empty() => "",
            Self::Gcc if column + name.len() > GCC_COLUMNS => " \\\n ",
            Self::Gcc => " ",
            Self::Clang => {
                // After a break before a source, clang counts one column more than it has written.
                let is_ahead =
                    is_source && column < rule.len() && !rule[rule.len() - column..].contains(':');
                let width = column + usize::from(is_ahead) + name.len() + usize::from(is_source);
                if width > CLANG_COLUMNS { " \\\n  " } else { " " }
            }
        };
        rule.push_str(separator);
        rule.push_str(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_compiler_breaks_a_long_rule_in_its_own_way() {
        let (source, header) = ("s".repeat(60), "h".repeat(20));
        let file = format!("a.o: \\\n {source} {header} b.h\nb.h:\n");
        for (wrapping, indent) in [(Wrapping::Gcc, " "), (Wrapping::Clang, "  ")] {
            let expected = format!("a.o: {source} \\\n{indent}{header} b.h\nb.h:\n");
            assert_eq!(wrapping.apply(file.as_bytes()), Some(expected.into_bytes()));
        }
        assert_eq!(Wrapping::Gcc.apply(b"a.o: my\\ file.c\n"), None);
    }
}
