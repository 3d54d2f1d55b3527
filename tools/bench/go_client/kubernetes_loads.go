// Requests to a Kubernetes API server, for config maps with 1 KiB of data.
package main

import (
	"fmt"
	"io"
	"log"
	"net/http"
	"strings"
)

const token = "bench" // `api_server.py` makes it the token of an administrator

var web = &http.Client{Transport: &http.Transport{TLSClientConfig: anyCertificate, ForceAttemptHTTP2: true}}

func send(method, url, name, body string) {
	request := must(http.NewRequest(method, url+"/api/v1/namespaces/default/configmaps/"+name, strings.NewReader(body)))
	request.Header.Set("Authorization", "Bearer "+token)
	request.Header.Set("Content-Type", "application/json")
	response := must(web.Do(request))
	defer response.Body.Close()
	if text := must(io.ReadAll(response.Body)); response.StatusCode >= 300 {
		log.Fatalf("%s: %s", response.Status, text)
	}
}

func objectName(client, number int) string {
	return fmt.Sprintf("%s-%d-%d", runID, client, number)
}

func object(name string, version int) string {
	return fmt.Sprintf(`{"metadata": {"name": %q}, "data": {"value": %q, "version": "%d"}}`, name, value, version)
}

func create(url string) request {
	return func(client, number int) { send("POST", url, "", object(objectName(client, number), 0)) }
}

func kubernetesCreate(url string, _, _ int) request {
	create(url)(-1, 0) // connects
	return create(url)
}

func kubernetesUpdate(url string, clients, _ int) request {
	inParallel(clients, 1, create(url))
	return func(client, number int) {
		name := objectName(client, 0)
		send("PUT", url, name, object(name, number+1))
	}
}
