openapi: 3.1.0
info:
  title: A participant of raftcoord over HTTP
  version: "1"
  description: >
    The rules are in docs/reference/http-participants.md. `raftcoord participant check` judges a service. Any status or content that is not
    listed below means that the request may or may not have been carried out, and it is sent again.
paths:
  /prepare:
    post:
      summary: Vote on a branch. A yes is durable, and only commit or abort ends it.
      parameters: &signed
        - {name: Raftcoord-Time, in: header, description: Unix time in seconds., schema: {type: integer}}
        - name: Raftcoord-Signature
          in: header
          description: HMAC-SHA256 of "METHOD\nPATH\nTIME\n" and the body, in hex digits. Absent when there is no secret.
          schema: {type: string, pattern: "^[0-9a-f]{64}$"}
        - name: Raftcoord-Expect
          in: header
          description: Items that the service should check, separated by spaces - identity:ID, known:TXID and committed:TXID. Absent from /join.
          schema: {type: string}
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [txid, payload]
              properties:
                txid: {$ref: "#/components/schemas/Txid"}
                payload: {description: What the client has submitted for this participant.}
      responses:
        "200":
          description: The vote.
          content:
            application/json:
              schema:
                type: object
                required: [txid, vote]
                properties:
                  txid: {$ref: "#/components/schemas/Txid"}
                  vote:
                    enum: ["yes", "no", read-only]
                    description: read-only - nothing was changed, and the service need not be told the outcome.
                  reason: {type: string, description: Required with "no"; the client is given it.}
                  code: {type: string, description: 'With "no", and optional. The reason for programs, such as sold-out.'}
                  retryable: {type: boolean, description: 'With "no", and optional. true if the same request may succeed later. Do not record or cache such a vote, because the txid can be prepared again.'}
                  result: {description: With "yes", and optional. The later steps of a saga can be given it.}
                  checked: {$ref: "#/components/schemas/Checked"}
        "412": &missing
          description: Nothing was changed, because these items of Raftcoord-Expect do not hold.
          content:
            application/json:
              schema:
                type: object
                required: [missing]
                properties:
                  missing: {type: array, items: {type: string}}
  /commit:
    post:
      summary: The transaction is committed. Make the branch final, unless it is not prepared.
      parameters: *signed
      requestBody: &outcome
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [txid]
              properties:
                txid: {$ref: "#/components/schemas/Txid"}
      responses: &state
        "200":
          description: The state of the branch after the request.
          content:
            application/json:
              schema:
                type: object
                required: [txid, state]
                properties:
                  txid: {$ref: "#/components/schemas/Txid"}
                  state: {enum: [prepared, committed, aborted, unknown]}
                  checked: {$ref: "#/components/schemas/Checked"}
        "412": *missing
  /abort:
    post:
      summary: The transaction is aborted. Undo the branch, or note an unknown txid as aborted.
      parameters: *signed
      requestBody: *outcome
      responses: *state
  /prepared:
    get:
      summary: The branches that wait for their outcome.
      parameters: *signed
      responses:
        "200":
          description: All of them.
          content:
            application/json:
              schema:
                type: object
                required: [identity, prepared]
                properties:
                  identity: {$ref: "#/components/schemas/Identity"}
                  prepared: {type: array, items: {$ref: "#/components/schemas/Txid"}}
                  checked: {$ref: "#/components/schemas/Checked"}
        "412": *missing
  /join:
    post:
      summary: Keep the first identity and the first cluster that are ever given, and answer with both.
      parameters: *signed
      requestBody:
        required: true
        content:
          application/json:
            schema: &joined
              type: object
              properties:
                identity: {$ref: "#/components/schemas/Identity"}
                cluster: {type: string, pattern: "^[0-9a-f]{16}$"}
      responses:
        "200":
          description: What is kept.
          content:
            application/json:
              schema: *joined
components:
  schemas:
    Txid: {type: string, pattern: "^[0-9a-f]{32}$", description: A UUIDv7 without hyphens.}
    Checked: {type: boolean, description: true if the request has a Raftcoord-Expect header and all of its items hold.}
    Identity: {type: string, pattern: "^[0-9a-f]{32}$"}
