//! Resources that have no section of their own, such as custom ones.

use http::Response;
use maud::html;
use skep_apiserver::Body;

use super::list;
use crate::api::ApiError;
use crate::frame::Page;
use crate::kind::Section;
use crate::resource::Resource;
use crate::visit::Visit;

/// Lists them, or the objects of the one in the parameter `kind`.
pub(crate) async fn show(visit: &Visit, section: &Section) -> Result<Response<Body>, ApiError> {
    let resources = Resource::all(&visit.api).await?;
    if let Some(resource) = resources
        .iter()
        .find(|resource| resource.name == visit.query.get("kind"))
    {
        return Ok(list::of_kinds(visit, section, &resource.name, &[&resource.kind()]).await);
    }
    let wanted = visit.query.get("q").to_lowercase();
    let shown = resources.iter().filter(|resource| {
        resource.name.to_lowercase().contains(&wanted)
            || resource.kind.to_lowercase().contains(&wanted)
    });
    let content = html! {
        div.head {
            h1 { (section.title) }
            (list::filter(visit, section, ""))
        }
        div #live {
            div.scroll { table {
                thead { tr { th scope="col" { "Kind" } th scope="col" { "Group" } } }
                tbody { @for resource in shown {
                    tr {
                        th scope="row" { a href=(visit.list_link(&resource.kind())) { (resource.kind) } }
                        td data-label="Group" { (resource.group) }
                    }
                } }
            } }
        }
    };
    Ok(Page {
        title: section.title,
        section: section.path,
        content,
    }
    .render(visit))
}
