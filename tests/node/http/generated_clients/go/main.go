// Submits one transfer with the generated client: transfer URL KEY CREATED_MS AMOUNT.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	client := must(NewClientWithResponses(os.Args[1]))
	createdMs := must(strconv.ParseInt(os.Args[3], 10, 64))
	amount := must(strconv.ParseInt(os.Args[4], 10, 64))
	response := must(client.SubmitWithResponse(context.Background(), SubmitJSONRequestBody{
		Key:       &os.Args[2],
		CreatedMs: &createdMs,
		Payloads: map[string]Payload{
			"bank-a": []map[string]any{{"op": "add", "key": "alice", "amount": -amount, "min": 0}},
			"bank-b": []map[string]any{{"op": "add", "key": "bob", "amount": amount}},
		},
	}))
	if response.JSON200 != nil {
		fmt.Println(response.StatusCode(), response.JSON200.State)
	} else {
		fmt.Println(response.StatusCode(), response.JSONDefault.Error)
	}
}
