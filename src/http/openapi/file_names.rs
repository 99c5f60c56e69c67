//! OpenAPI schemas of the names of the static files that the node serves.

use bizra_api::schema::string_enum_schema;

use crate::http::{docs, ui};

bizra_api::value_schemas! {
    pub(in crate::http),
    /// File name of an asset of the API documentation page.
    DocsFileName: string_enum_schema(docs::ASSET_NAMES);
    /// File name of an asset of the web UI at `/`.
    UiFileName: string_enum_schema(ui::FILES.iter().map(|(name, _)| *name));
}
