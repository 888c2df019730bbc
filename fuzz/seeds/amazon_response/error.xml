<?xml version="1.0"?><ErrorResponse><Error><Type>Sender</Type><Code>NotFound</Code></Error></ErrorResponse>
