//! `x-kubernetes-validations`.

use crate::props::Props;

#[derive(Debug)]
pub(crate) struct Rules;

impl Rules {
    pub(crate) fn new(props: Props<'_>, _is_resource: bool) -> Option<Self> {
        props.has("x-kubernetes-validations").then_some(Self)
    }
}
