//! The constructor of [`Attribute`].

use super::v1::Attribute;

impl Attribute {
    pub fn new(name: impl Into<String>, value: impl Into<bytes::Bytes>) -> Self {
        Self { name: name.into(), value: value.into(), ..Self::default() }
    }
}
