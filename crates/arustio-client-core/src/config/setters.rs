//! Generates the builder methods of option structs.
//!
//! Option structs are `#[non_exhaustive]`, so other crates cannot use a struct literal for them.

/// Implements `new` and one chainable setter per listed field. Each type is that of the setter's
/// argument, which is converted to the field's type with `Into`.
#[doc(hidden)]
#[macro_export]
macro_rules! setters {
    ($name:ident { $($field:ident: $argument:ty),* $(,)? }) => {
        impl $name {
            /// Returns the default values.
            pub fn new() -> Self {
                Self::default()
            }

            $(
                #[doc = concat!(
                    "Sets [`", stringify!($field), "`](#structfield.", stringify!($field), ")."
                )]
                #[must_use]
                pub fn $field(mut self, $field: $argument) -> Self {
                    self.$field = $field.into();
                    self
                }
            )*
        }
    };
}
