# Sends each event of public.outbox to an Amazon SQS FIFO queue, in order for each aggregate. See docs/sqs.md for the IAM policy.
#
#   export AWS_REGION=eu-west-1
#   aws sqs create-queue --queue-name events.fifo --attributes FifoQueue=true
#   pgoutbox init -c connectors/sqs.yaml
#   pgoutbox run  -c connectors/sqs.yaml
name: sqs

source:
  postgres:
    url: ${env:DATABASE_URL:-postgres://relay@localhost:5432/shop}
    slot: sqs
    tables:
      - table: public.outbox
        # Without `retention`, the relay deletes no rows. See docs/cleaning.md.
        #retention: {keep: 7d}

sinks:
  jobs:
    sqs:
      # The credentials come from the environment, a profile, or the role of the instance or pod.
      aws_iam:
        region: ${env:AWS_REGION:-eu-west-1}
      # Set this to use an emulator, such as ElasticMQ.
      #endpoint: http://localhost:9324

routes:
  - queue: events.fifo
    key: ${aggregate_type}/${aggregate_id}   # the message group
    headers:
      aggregateType: ${aggregate_type}
