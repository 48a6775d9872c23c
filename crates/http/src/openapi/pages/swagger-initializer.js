window.onload = () => {
  if (!readToken()) borrowToken(saveToken);
  window.ui = SwaggerUIBundle({
    // Beside /docs/, so that it is found behind a proxy that puts a path in front, too.
    url: "../openapi.json",
    dom_id: "#swagger-ui",
    deepLinking: true,
    tryItOutEnabled: true,
    // Others would load the description to check it.
    validatorUrl: null,
    // A token from the button "Authorize" takes precedence over the dashboard's, which the page never displays.
    requestInterceptor: (request) => {
      const token = readToken();
      if (token) request.headers.Authorization ??= `Bearer ${token}`;
      return request;
    },
    showMutatedRequest: false,
  });
};
