//! Declares an actor's requests: its message enum, and one method for each request on its address.

/// Declares the requests of one actor.
///
/// ```text
/// requests! {
///     /// Requests to the identity actor.
///     IdentityMsg {
///         /// Signs each message with the active key, in order.
///         sign => Sign { messages: Vec<Bytes> } -> Vec<KeyedSignature>;
///         /// Generates a key.
///         generate => Generate { label: Option<String> } -> IdentityInfo, once;
///     }
/// }
/// ```
///
/// A caller writes `identity.sign(deadline, messages).await?`; the actor matches
/// `IdentityMsg::Sign { messages, reply }`. Each method fails as [`Addr::call`] does.
///
/// If the actor dies while handling a request, the request is resent after the restart. `once` disables that for
/// non-idempotent requests; `once if progress.is_some()` disables it conditionally.
///
/// [`Addr::call`]: crate::messages::addr::Addr::call
macro_rules! requests {
    (
        $(#[$about:meta])*
        $message:ident {$(
            $(#[$doc:meta])*
            $name:ident => $variant:ident { $($field:ident: $type:ty),* $(,)? } -> $answer:ty
            $(, $once:ident $(if $condition:expr)?)?;
        )*}
    ) => {
        impl $crate::messages::addr::Addr<$message> {$(
            $(#[$doc])*
            ///
            /// # Errors
            /// When the actor is busy or down, or the call times out.
            pub async fn $name(
                &self,
                deadline: $crate::messages::addr::Deadline,
                $($field: $type),*
            ) -> Result<$answer, $crate::messages::addr::CallError> {
                let make_message = |reply| $message::$variant { $($field: $field.clone(),)* reply };
                self.call(deadline, make_message).await
            }
        )*}

        $(#[$about])*
        #[derive(Debug)]
        pub enum $message {$(
            $(#[$doc])*
            $variant {
                $(
                    #[doc = concat!("`", stringify!($field), "` of the request.")]
                    $field: $type,
                )*
                /// Reply channel.
                reply: $crate::messages::addr::Reply<$answer>,
            },
        )*}

        impl $crate::messages::addr::ActorMessage for $message {
            fn kind(&self) -> &'static str {
                match self {
                    $(Self::$variant { .. } => stringify!($name),)*
                }
            }

            fn is_idempotent(&self) -> bool {
                match self {
                    $(Self::$variant { $($field,)* .. } => {
                        // Avoids a warning where no condition reads the field.
                        $(let _ = $field;)*
                        requests!(@is_idempotent $($once $($condition)?)?)
                    })*
                }
            }

            fn is_abandoned(&self) -> bool {
                match self {
                    $(Self::$variant { reply, .. } => reply.is_closed(),)*
                }
            }
        }
    };
    (@is_idempotent) => { true };
    (@is_idempotent once) => { false };
    (@is_idempotent once $condition:expr) => { !$condition };
}

pub(crate) use requests;
