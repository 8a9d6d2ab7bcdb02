//! The messages about templates.

use hodei_proto::v1::{GetTemplateResponse, Template, TemplateParam};

use super::{NOON, admin, position};

pub fn template() -> GetTemplateResponse {
    let version = Template { name: "release".into(), version: 4, by: admin(), at_ms: NOON, team: "web".into() };
    let param = TemplateParam {
        name: "target".into(),
        r#type: "string".into(),
        description: "where to".into(),
        default: Some("staging".into()),
        one_of: vec!["staging".into(), "production".into()],
    };
    GetTemplateResponse {
        template: Some(version.clone()),
        file: "name = \"release\"\n".into(),
        params: vec![param],
        versions: vec![version],
        position: position(),
    }
}
