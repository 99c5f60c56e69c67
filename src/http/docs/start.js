// A reverse proxy may serve the node below a prefix.
const root = new URL(".", location.href).href.slice(0, -1);
// Reading the document may need the credential with which the visitor signed in to the web UI.
const credential = sessionStorage.getItem("bizra-token") ?? localStorage.getItem("bizra-token");

fetch(`${root}/openapi.json`, { headers: credential ? { authorization: `Bearer ${credential}` } : {} }).then(async (response) => {
  if (!response.ok) {
    document.querySelector("#docs").innerHTML = '<p><a href="./">Sign in</a>, then open this page again in the same tab.</p>';
    return;
  }
  // https://swagger.io/docs/open-source-tools/swagger-ui/usage/configuration/
  SwaggerUIBundle({
    dom_id: "#docs",
    spec: { ...(await response.json()), servers: [{ url: root, description: "This node." }] },
    deepLinking: true,
    docExpansion: "none",
    displayRequestDuration: true,
    showExtensions: true,
    // Without this, Swagger's own server would be asked to check the document.
    validatorUrl: null,
  });
});
