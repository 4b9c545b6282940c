//! Reads the modules of each crate, and the paths that they refer to.
//!
//! The reader works on tokens, so it ignores comments and strings, and sees paths in the arguments
//! of macros. It skips every item that is compiled only for tests.

use std::collections::BTreeMap;

use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};

use crate::source::Source;

/// The segments of a path below the crate root. The root has no segments.
pub(super) type ModulePath = Vec<String>;

/// The modules of a package's library and main binary, which share one directory.
pub(super) struct ModuleTree<'a> {
    pub(super) root: &'a Source,
    pub(super) modules: BTreeMap<ModulePath, Module<'a>>,
}

#[derive(Default)]
pub(super) struct Module<'a> {
    pub(super) references: Vec<Reference<'a>>,
}

/// A path that starts with `crate`, `super` or `self`, or any path that a module imports.
pub(super) struct Reference<'a> {
    pub(super) target: ModulePath,
    /// The name under which an import makes the target available.
    pub(super) name: String,
    pub(super) source: &'a Source,
    pub(super) line: usize,
}

/// Returns one tree for each `src` directory that has a `lib.rs` or a `main.rs`.
pub(super) fn read_all(sources: &[Source]) -> Vec<ModuleTree<'_>> {
    let mut trees = BTreeMap::new();
    for root in sources {
        let Some(dir) = ["/lib.rs", "/main.rs"]
            .into_iter()
            .find_map(|name| root.path.strip_suffix(name))
            .filter(|dir| dir.ends_with("/src"))
        else {
            continue;
        };
        let tree = trees.entry(dir).or_insert_with(|| ModuleTree {
            root,
            modules: BTreeMap::new(),
        });
        let mut reader = Reader {
            sources,
            dir,
            modules: &mut tree.modules,
        };
        reader.read_file(root, &[]);
    }
    trees.into_values().collect()
}

struct Reader<'a, 't> {
    sources: &'a [Source],
    dir: &'a str,
    modules: &'t mut BTreeMap<ModulePath, Module<'a>>,
}

impl<'a> Reader<'a, '_> {
    fn read_file(&mut self, source: &'a Source, module: &[String]) {
        // The compiler reports a file that cannot be tokenized.
        self.read_tokens(source, module, source.text.parse().unwrap_or_default());
    }

    fn read_tokens(&mut self, source: &'a Source, module: &[String], stream: TokenStream) {
        self.module(module);
        let tokens: Vec<_> = stream.into_iter().collect();
        let mut rest = &tokens[..];
        while !rest.is_empty() {
            rest = self.read_next(source, module, rest);
        }
    }

    /// Reads the attribute, declaration, path or single token at the start of `tokens`, and returns
    /// the tokens that follow it.
    fn read_next<'k>(
        &mut self,
        source: &'a Source,
        module: &[String],
        tokens: &'k [TokenTree],
    ) -> &'k [TokenTree] {
        use TokenTree::{Group, Ident};
        match tokens {
            [hash, Group(attribute), rest @ ..] if is_punct(hash, '#') => {
                if is_test_only(attribute) {
                    skip_item(rest)
                } else {
                    rest
                }
            }
            [hash, bang, Group(_), rest @ ..] if is_punct(hash, '#') && is_punct(bang, '!') => rest,
            [Ident(word), Group(_), rest @ ..] | [Ident(word), rest @ ..] if word == "pub" => rest,
            [Ident(word), Ident(name), body, rest @ ..] if word == "mod" => {
                self.read_child(source, &[module, &[name.to_string()]].concat(), body);
                rest
            }
            [Ident(word), rest @ ..] if word == "use" => {
                self.read_path(source, module, module.to_vec(), rest)
            }
            [Ident(word), ..] if word == "crate" || word == "super" || word == "self" => {
                self.read_path(source, module, module.to_vec(), tokens)
            }
            [token, rest @ ..] => {
                if let Group(group) = token {
                    self.read_tokens(source, module, group.stream());
                }
                rest
            }
            [] => tokens,
        }
    }

    /// Reads a module from its inline `body`, or from its file if `body` is a semicolon.
    fn read_child(&mut self, parent: &'a Source, module: &[String], body: &TokenTree) {
        if let TokenTree::Group(body) = body {
            return self.read_tokens(parent, module, body.stream());
        }
        self.module(module);
        let path = format!("{}/{}.rs", self.dir, module.join("/"));
        if let Some(source) = self.sources.iter().find(|source| source.path == path) {
            self.read_file(source, module);
        }
    }

    /// Records the path or import tree at the start of `tokens`, which is relative to `target`, and
    /// returns the tokens that follow it.
    fn read_path<'k>(
        &mut self,
        source: &'a Source,
        module: &[String],
        mut target: ModulePath,
        tokens: &'k [TokenTree],
    ) -> &'k [TokenTree] {
        let [first, rest @ ..] = tokens else {
            return tokens;
        };
        if let TokenTree::Group(list) = first {
            let list: Vec<_> = list.stream().into_iter().collect();
            for branch in list.split(|token| is_punct(token, ',')) {
                self.read_path(source, module, target.clone(), branch);
            }
            return rest;
        }
        let mut name = first.to_string();
        match name.as_str() {
            "crate" => target.clear(),
            "super" => target.truncate(target.len().saturating_sub(1)),
            "self" => {}
            _ => target.push(name.clone()),
        }
        match rest {
            [a, b, rest @ ..] if is_punct(a, ':') && is_punct(b, ':') => {
                return self.read_path(source, module, target, rest);
            }
            [TokenTree::Ident(word), alias, ..] if word == "as" => name = alias.to_string(),
            _ => {}
        }
        self.module(module).references.push(Reference {
            target,
            name,
            source,
            line: first.span().start().line,
        });
        rest
    }

    fn module(&mut self, path: &[String]) -> &mut Module<'a> {
        self.modules.entry(path.to_vec()).or_default()
    }
}

fn is_punct(token: &TokenTree, expected: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == expected)
}

fn is_test_only(attribute: &Group) -> bool {
    let text = attribute.stream().to_string().replace(' ', "");
    text == "cfg(test)" || text.starts_with("cfg(all(test,")
}

/// Returns the tokens after the item, statement or field at the start of `tokens`.
fn skip_item(tokens: &[TokenTree]) -> &[TokenTree] {
    let mut angle_depth = 0_usize;
    for (index, token) in tokens.iter().enumerate() {
        if is_punct(token, '<') {
            angle_depth += 1;
        } else if is_punct(token, '>') {
            angle_depth = angle_depth.saturating_sub(1);
        }
        let is_body =
            matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Brace);
        if is_body || is_punct(token, ';') || is_punct(token, ',') && angle_depth == 0 {
            let rest = &tokens[index + 1..];
            // In `use a::{b, c};`, a semicolon follows the braces.
            return match rest {
                [semicolon, rest @ ..] if is_punct(semicolon, ';') => rest,
                _ => rest,
            };
        }
    }
    &[]
}
