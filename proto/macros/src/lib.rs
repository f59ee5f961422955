//! `#[async_trait]` without its cost in compile time.
//!
//! The `async-trait` crate gives each method bounds such as `'life0: 'async_trait`. Under those, rustc caches no proof of
//! `Send` (rust-lang/rust#87012), so every method walks all types that its future can reach. An `impl` may be more general
//! than its trait, so its methods can borrow their arguments for `'async_trait` and need no bounds.

use proc_macro::{Delimiter, Group, Ident, TokenStream, TokenTree};

/// `#[async_trait::async_trait]` followed by [`macro@without_bounds`].
#[proc_macro_attribute]
pub fn async_trait(_arguments: TokenStream, item: TokenStream) -> TokenStream {
    let attributes = parse("#[::async_trait::async_trait] #[::pintle_macros::without_bounds]");
    attributes.into_iter().chain(item).collect()
}

/// Removes the bounds that `#[async_trait]` has added to the methods of an `impl`. A trait stays as it is, and so does a
/// method with generics of its own.
#[proc_macro_attribute]
pub fn without_bounds(_arguments: TokenStream, item: TokenStream) -> TokenStream {
    let mut tokens: Vec<_> = item.into_iter().collect();
    if !tokens.iter().any(|it| is(it, "trait"))
        && let Some(TokenTree::Group(body)) = tokens.last_mut()
    {
        let items: Vec<_> = body.stream().into_iter().collect();
        let items = items.split_inclusive(|it| is_group(it, Delimiter::Brace));
        refill(body, items.flat_map(method).collect());
    }
    tokens.into_iter().collect()
}

/// Rewrites tokens that end with `fn NAME<'life0, 'async_trait>(…) -> … where … {…}`, and returns others unchanged.
fn method(item: &[TokenTree]) -> Vec<TokenTree> {
    let mut tokens = item.to_vec();
    let bounds = item.iter().rposition(|it| is(it, "where"));
    let Some(bounds) = bounds.filter(|at| item[*at..].iter().any(|it| is(it, "async_trait")))
    else {
        return tokens;
    };
    let start = item.iter().rposition(|it| is(it, "fn")).unwrap_or(0);
    let mut lifetimes = Vec::new();
    for token in &mut tokens[start + 2..] {
        match token {
            // An empty bound keeps the lifetime early-bound, as it is in the trait.
            TokenTree::Ident(name) if is_generated(name) => lifetimes.push(format!("'{name}:")),
            TokenTree::Ident(_) => return item.to_vec(),
            TokenTree::Group(parameters) => {
                let shortened = shorten(parameters.stream());
                refill(parameters, shortened);
                break;
            }
            _ => {}
        }
    }
    tokens.splice(bounds + 1..item.len() - 1, parse(&lifetimes.join(",")));
    tokens
}

/// Replaces the outermost lifetime of each parameter, which implies that the inner ones outlive it.
fn shorten(parameters: TokenStream) -> TokenStream {
    let mut tokens: Vec<_> = parameters.into_iter().collect();
    for parameter in tokens.split_mut(|it| is(it, ",")) {
        if let Some(at) = parameter.iter().position(|it| is(it, "'"))
            && let TokenTree::Ident(name) = &mut parameter[at + 1]
            && is_generated(name)
        {
            *name = Ident::new("async_trait", name.span());
        }
    }
    tokens.into_iter().collect()
}

fn is_generated(lifetime: &Ident) -> bool {
    let name = lifetime.to_string();
    name == "async_trait" || name.starts_with("life")
}

fn refill(group: &mut Group, stream: TokenStream) {
    let span = group.span();
    *group = Group::new(group.delimiter(), stream);
    group.set_span(span);
}

fn is(token: &TokenTree, text: &str) -> bool {
    match token {
        TokenTree::Ident(ident) => ident.to_string() == text,
        TokenTree::Punct(punct) => text.chars().eq([punct.as_char()]),
        _ => false,
    }
}

fn is_group(token: &TokenTree, delimiter: Delimiter) -> bool {
    matches!(token, TokenTree::Group(group) if group.delimiter() == delimiter)
}

fn parse(text: &str) -> TokenStream {
    text.parse().expect("valid tokens")
}
