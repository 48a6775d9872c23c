//! Two versions of a crate, which `--cfg old` and `--cfg new` select. The first word of an item's name is the verdict
//! that `check.py` must reach about it.

pub enum BrokenByVariant {
    One,
    #[cfg(new)]
    Two,
}

pub enum BrokenByHiddenVariant {
    One,
    #[cfg(new)]
    #[doc(hidden)]
    Two,
}

#[non_exhaustive]
pub enum BrokenByRemovedVariant {
    One,
    #[cfg(old)]
    Two,
}

#[non_exhaustive]
pub enum BrokenByFieldOfVariant {
    One(u8, #[cfg(new)] u8),
}

pub struct BrokenByField {
    pub one: u8,
    #[cfg(new)]
    pub two: u8,
}

pub struct BrokenByPrivateField {
    pub one: u8,
    #[cfg(new)]
    two: u8,
}

#[cfg_attr(new, non_exhaustive)]
pub struct BrokenByAttribute;

#[non_exhaustive]
pub struct BrokenByFieldType {
    #[cfg(old)]
    pub one: Option<u32>,
    #[cfg(new)]
    pub one: Option<u64>,
}

#[cfg_attr(old, derive(Clone))]
pub struct BrokenByRemovedTrait;

pub struct BrokenByAutoTrait(#[cfg(old)] std::sync::Arc<u8>, #[cfg(new)] std::rc::Rc<u8>);

pub struct BrokenByRemovedMethod;

#[cfg(old)]
impl BrokenByRemovedMethod {
    pub fn method(&self) {}
}

pub struct BrokenByLength;

impl BrokenByLength {
    pub const ALL: [u8; LENGTH] = [0; LENGTH];
}

const LENGTH: usize = if cfg!(old) { 1 } else { 2 };

pub trait BrokenByRequiredMethod {
    #[cfg(new)]
    fn method(&self);
}

#[cfg(old)]
pub use std::cmp::Ordering as BrokenByRemovedExport;

#[cfg(old)]
mod first {
    pub type BrokenByTarget = Vec<u32>;
    pub fn broken_by_removal() {}
    pub fn broken_by_parameter(_: &str) {}
    pub async fn broken_by_result() -> Result<(), std::io::Error> {}
    pub fn broken_by_bound<T: Clone>(_: T) {}
    pub fn broken_by_opaque_result() -> impl Iterator<Item = u8> + Send {}

    pub struct KeptAfterMove;
    pub fn kept_after_rewording<T: Clone + Send>(before: T, _: KeptAfterMove) {}
}

#[cfg(new)]
mod second {
    pub type BrokenByTarget = Vec<u64>;
    pub fn broken_by_parameter(_: String) {}
    pub async fn broken_by_result() -> Result<(), std::fmt::Error> {}
    pub fn broken_by_bound<T: Clone + Send>(_: T) {}
    pub fn broken_by_opaque_result() -> impl Iterator<Item = u8> {}

    pub struct KeptAfterMove;
    pub const fn kept_after_rewording<T: Send>(after: T, _: KeptAfterMove)
    where
        T: Clone,
    {
    }
}

#[cfg(old)]
pub use first::{
    BrokenByTarget, KeptAfterMove, broken_by_bound, broken_by_opaque_result, broken_by_parameter,
    broken_by_removal, broken_by_result, kept_after_rewording,
};
#[cfg(new)]
pub use second::{
    BrokenByTarget, KeptAfterMove, broken_by_bound, broken_by_opaque_result, broken_by_parameter,
    broken_by_result, kept_after_rewording,
};

#[cfg(new)]
pub struct RefusedStruct {
    pub one: u8,
}

#[cfg(new)]
pub enum RefusedEnum {
    One,
}

#[cfg(new)]
pub struct AddedStruct(u8);

#[non_exhaustive]
pub struct AddedField {
    #[cfg(new)]
    pub one: u8,
}

#[non_exhaustive]
pub enum AddedVariant {
    One,
    #[cfg(new)]
    Two,
}

#[cfg_attr(new, derive(Clone))]
pub struct AddedTrait;

pub trait AddedProvidedMethod {
    #[cfg(new)]
    fn method(&self) {}
}
