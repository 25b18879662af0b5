//! Turns the table of faults into types, and into macros that pass some of its columns to the macro `$callback`.

macro_rules! kinds {
    ($($module:ident::$Type:ident {
        $(#[$($key_attribute:tt)*])*
        key $key:ident: [$($KeyType:tt)*],
        $(#[$($option_attribute:tt)*])*
        option,
        $(
            $(#[$($random_attribute:tt)*])*
            random $Random:ident, weight $weight:literal,
        )?
    })*) => {
        $(pub use $module::$Type;)*

        /// A fault with the value of its key, but without a target.
        #[derive(Debug, Clone, Copy, PartialEq)]
        pub enum Chosen {
            $($Type(<$Type as Kind>::Value),)*
        }

        impl Chosen {
            pub fn is_of_disk(self) -> bool {
                match self {
                    $(Self::$Type(_) => $Type::IS_OF_DISK,)*
                }
            }

            pub fn storage_error(self) -> Option<CallError> {
                match self {
                    $(Self::$Type(_) => $Type::STORAGE_ERROR,)*
                }
            }

            /// See [`Kind::check`].
            pub fn check(self) -> Result<(), String> {
                match self {
                    $(Self::$Type(value) => $Type::check(value),)*
                }
            }

            /// See [`Kind::new`].
            pub fn on(self, node: NodeName, disk: String) -> super::Fault {
                match self {
                    $(Self::$Type(value) => super::Fault::$Type($Type::new(node, disk, value)),)*
                }
            }
        }

        /// Passes the names of the types.
        macro_rules! with_fault_types {
            ($callback:ident) => { $callback! { $($Type)* } };
        }
        pub(super) use with_fault_types;

        /// Passes `TYPE KEY [TYPE OF THE KEY] [ATTRIBUTES OF THE KEY] [ATTRIBUTES OF THE OPTION]` for each fault.
        #[macro_export]
        macro_rules! with_fault_keys {
            ($callback:ident) => { $callback! {
                $($Type $key [$($KeyType)*] [$(#[$($key_attribute)*])*] [$(#[$($option_attribute)*])*])*
            } };
        }

        /// Passes `TYPE NAME WEIGHT [ATTRIBUTES]` for each fault that can be random.
        #[macro_export]
        macro_rules! with_random_faults {
            ($callback:ident) => { $callback! {
                $($($Type $Random $weight [$(#[$($random_attribute)*])*])?)*
            } };
        }
    };
}

pub(super) use kinds;
