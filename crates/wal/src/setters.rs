//! Builder methods for the options of all of Outrigger's crates.
//!
//! Options are `#[non_exhaustive]`, so that a release can add a field. Other crates therefore
//! cannot write them as struct expressions, and chain these methods instead.

/// Defines builder methods, each of which sets one public field.
#[doc(hidden)]
#[macro_export]
macro_rules! setters {
    ($($method:ident($field:ident: $kind:ty);)*) => {$(
        #[doc = concat!("Sets [`", stringify!($field), "`](field@Self::", stringify!($field), ").")]
        #[must_use]
        pub fn $method(mut self, $field: $kind) -> Self {
            self.$field = $field;
            self
        }
    )*};
}
